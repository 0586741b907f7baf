"""The table of charges, and the SQL that books and lists them."""

# The primary key makes a retry harmless. DO NOTHING would confirm a retry at once, even if the
# first attempt has not reached the standby yet. An update waits for the standby again.
INSERT = """
    INSERT INTO charges (id, amount, sale) VALUES (%s, %s, %s)
    ON CONFLICT (id) DO UPDATE SET amount = excluded.amount
"""
LOCK_SALE = "SELECT amount FROM charges WHERE id = %s FOR UPDATE"
OTHER_REFUNDS = "SELECT amount FROM charges WHERE sale = %s AND id <> %s"
TABLE = """
    CREATE TABLE charges (id text PRIMARY KEY, amount bigint NOT NULL, sale text);
    CREATE INDEX ON charges (sale)
"""
SELECT = "SELECT id, amount FROM charges WHERE starts_with(id, %s)"
