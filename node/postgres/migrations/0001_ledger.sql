CREATE TABLE meta (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    schema_version integer NOT NULL,
    cluster text NOT NULL,
    cluster_id text NOT NULL,
    log_format integer NOT NULL,
    state text NOT NULL CHECK (state IN ('ready', 'importing', 'retired'))
);

CREATE TABLE writer (
    node text PRIMARY KEY,
    batch_index bigint NOT NULL,
    stamp_ms bigint NOT NULL,
    log_format_max integer NOT NULL
) WITH (fillfactor = 20, vacuum_truncate = false);
COMMENT ON TABLE writer IS 'The newest batch index and timestamp of each node.';

-- An RRN has nine hexadecimal digits for the index. Cached values would break its order.
CREATE SEQUENCE batch_index CACHE 1 MAXVALUE 68719476735;

-- Totals and balances change with every payment. Free space keeps those updates out of the index.
CREATE TABLE ledger (
    tab text COLLATE "C",
    key text COLLATE "C",
    value bytea NOT NULL,
    PRIMARY KEY (tab, key)
) WITH (fillfactor = 70, vacuum_truncate = false);
COMMENT ON TABLE ledger IS 'All ledger rows except payments, encoded as in the embedded engine.';

CREATE TABLE payments (
    key text COLLATE "C" PRIMARY KEY,
    merchant text COLLATE "C" NOT NULL,
    terminal text COLLATE "C" NOT NULL,
    business_date date,
    service text,
    brand text,
    type text,
    state text NOT NULL,
    response_code text NOT NULL,
    amount_minor bigint NOT NULL,
    captured_minor bigint NOT NULL,
    refunded_minor bigint NOT NULL,
    original_key text COLLATE "C",
    rrn text COLLATE "C" NOT NULL,
    settled_at timestamptz NOT NULL,
    record bytea NOT NULL
);
CREATE INDEX payments_by_merchant ON payments (merchant, business_date);
CREATE INDEX payments_by_rrn ON payments (rrn);
COMMENT ON TABLE payments IS 'One row per approved or declined request. Only Kessai may write it.';
COMMENT ON COLUMN payments.record IS 'The ledger row from which the other columns are derived.';
