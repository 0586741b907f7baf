-- The prepared statements of a node's session (writer.py).

-- A plan made while the tables are empty must still suit them when they are large.
SET enable_seqscan = off;
SET enable_bitmapscan = off;
SET plan_cache_mode = force_generic_plan;

PREPARE lock_shared (bigint, bigint) AS
SELECT pg_advisory_xact_lock($1), pg_advisory_xact_lock_shared($2);

PREPARE lock_all (bigint[]) AS
SELECT count(pg_advisory_xact_lock(id)) FROM unnest($1) id;

PREPARE read_meta AS
SELECT to_json(meta) FROM meta;

-- Arguments: payment keys, and other keys by table.
-- LIMIT keeps the planner from replacing the index lookups with a join.
PREPARE read_rows (json, json) AS
SELECT coalesce(json_agg(ARRAY[tab, key, encode(value, 'hex')]), '[]') FROM (
    SELECT 'record' AS tab, key, record AS value
    FROM payments WHERE key = ANY (ARRAY(SELECT json_array_elements_text($1)))
    UNION ALL
    SELECT found.*
    FROM json_each($2) wanted (tab, keys), json_array_elements_text(wanted.keys) wanted_key, LATERAL (
        SELECT tab, key, value FROM ledger WHERE tab = wanted.tab AND key = wanted_key LIMIT 1
    ) found
) fetched;

-- The condition selects the index: the table keeps the pages it filled during a long snapshot.
-- The names in braces stand for expressions in numbering.py.
PREPARE read_position (boolean) AS
SELECT json_build_object(
    'index', CASE WHEN $1 THEN nextval('batch_index') ELSE 0 END,
    'last_index', coalesce(max(batch_index), 0),
    'last_stamp_ms', coalesce(max(stamp_ms), 0),
    'clock_ms', (extract(epoch FROM clock_timestamp()) * 1000)::bigint,
    'configured_at', pg_conf_load_time()::text,
    'fsync', current_setting('fsync'),
    'full_page_writes', current_setting('full_page_writes'),
    'synchronous_standby_names', current_setting('synchronous_standby_names'),
    'connected', ARRAY(
        SELECT application_name FROM pg_stat_replication
        WHERE current_setting('synchronous_standby_names') <> '' AND state IS DISTINCT FROM 'backup'
    ),
    'may_see_standbys', pg_has_role('pg_read_all_stats', 'USAGE'),
    'incarnation', {incarnation},
    'encoded_marker', {marker},
    'may_skip', has_sequence_privilege('batch_index', 'UPDATE'),
    'may_delete', has_table_privilege('payments', 'DELETE') AND has_table_privilege('ledger', 'DELETE')
) FROM writer WHERE node >= '';

-- It never lowers the sequence, which an operator may have advanced further.
PREPARE skip_indexes (bigint) AS
SELECT setval('batch_index', greatest($1, nextval('batch_index')));

-- pg_receivewal reports no replay position, and only a logical sender belongs to a database.
PREPARE read_safeguards AS
SELECT json_build_object(
    'data_checksums', current_setting('data_checksums'),
    'ignore_checksum_failure', current_setting('ignore_checksum_failure'),
    'zero_damaged_pages', current_setting('zero_damaged_pages'),
    'synchronous_standby_names', current_setting('synchronous_standby_names'),
    'unpromotable', ARRAY(
        SELECT sender.application_name
        FROM pg_stat_replication sender JOIN pg_stat_activity activity USING (pid)
        WHERE activity.datid IS NOT NULL OR flush_lsn IS NOT NULL AND replay_lsn IS NULL
    )
);

-- The last reload, and the standbys that have a commit whose record lies between two WAL positions.
-- The later one may include other sessions' WAL. It is not awaited if a checkpoint began between
-- the reload and the commit: the checkpointer had then read the setting, so COMMIT has waited.
PREPARE confirm (pg_lsn, pg_lsn) AS
SELECT json_build_array(pg_conf_load_time()::text, ARRAY(
    SELECT application_name FROM pg_stat_replication
    WHERE flush_lsn >= $2 OR flush_lsn > $1 AND (
        SELECT checkpoint_time > pg_conf_load_time() + '1 s' AND redo_lsn <= $1
        FROM pg_control_checkpoint()
    )
));

-- Without ON CONFLICT: the primary key is a second defence against settling a key twice.
PREPARE insert_payments (json) AS
INSERT INTO payments SELECT * FROM json_populate_recordset(NULL::payments, $1);

PREPARE update_payments (json) AS
INSERT INTO payments SELECT * FROM json_populate_recordset(NULL::payments, $1)
ON CONFLICT (key) DO UPDATE SET
    state = excluded.state,
    captured_minor = excluded.captured_minor,
    refunded_minor = excluded.refunded_minor,
    record = excluded.record;

PREPARE write_rows (json) AS
INSERT INTO ledger (tab, key, value)
SELECT tab.key, changed.key, decode(changed.value, 'hex')
FROM json_each($1) tab, json_each_text(tab.value) changed
ON CONFLICT (tab, key) DO UPDATE SET value = excluded.value;

PREPARE delete_payments (json) AS
DELETE FROM payments WHERE key = ANY (ARRAY(SELECT json_array_elements_text($1)));

PREPARE delete_rows (text, json) AS
DELETE FROM ledger WHERE tab = $1 AND key = ANY (ARRAY(SELECT json_array_elements_text($2)));

PREPARE advance (text, bigint, bigint, integer) AS
INSERT INTO writer (node, batch_index, stamp_ms, log_format_max) VALUES ($1, $2, $3, $4)
ON CONFLICT (node) DO UPDATE SET batch_index = $2, stamp_ms = $3, log_format_max = $4;

-- The ledger's time is the newest of all nodes. Needs the exclusive ledger lock.
PREPARE correct_time (bigint) AS
UPDATE writer SET stamp_ms = $1 WHERE node >= '';
