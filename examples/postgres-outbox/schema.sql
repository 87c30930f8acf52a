-- The application inserts `group_name` and `data`, in the transaction that the message is about.
-- The checks fail that transaction, because a row that the gateway refuses would hold up all later ones.
CREATE TABLE outbox (
    id         bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    group_name text  NOT NULL CHECK (group_name ~ '^[!-~]+$' AND length(group_name) <= 1024),
    data       jsonb NOT NULL CHECK (jsonb_typeof(data) = 'object' AND octet_length(data::text) <= 128 * 1024),
    -- Unlike `id`, this does not start again when the table is made anew.
    message_id uuid  NOT NULL DEFAULT gen_random_uuid(),
    -- These two are set before a row is sent for the first time. Such a row may have been published.
    batch      uuid,
    first_sent timestamptz,
    -- The gateway refuses deep nesting, and the relay can't pass on a number beyond Python's `float`.
    CHECK (NOT jsonb_path_exists(data, 'strict $.**{101}')),
    CHECK (NOT jsonb_path_exists(data, 'strict $.** ? (@.type() == "number" && @.abs() > 1e308)'))
);
CREATE INDEX ON outbox (batch) WHERE batch IS NOT NULL;

-- Makes a batch of the oldest rows, unless there is one. With one batch at a time, no relay can overtake another.
-- The lock is held only inside the server, so a relay that freezes holds up nobody.
CREATE PROCEDURE outbox_claim() LANGUAGE plpgsql AS $$
DECLARE
    new_batch uuid := gen_random_uuid();
    -- A request has at most 100 messages and 1 MiB, and escapes can triple the size of JSON.
    rows_max  CONSTANT int := 100;
    bytes_max CONSTANT int := 256 * 1024;
BEGIN
    PERFORM pg_advisory_xact_lock('outbox'::regclass::oid::bigint);
    IF EXISTS (SELECT FROM outbox WHERE batch IS NOT NULL) THEN
        RETURN;
    END IF;
    WITH oldest AS (
        SELECT id, sum(octet_length(group_name) + octet_length(data::text)) OVER (ORDER BY id) AS bytes_so_far
        FROM outbox ORDER BY id LIMIT rows_max
    )
    UPDATE outbox SET batch = new_batch, first_sent = now()
    FROM oldest WHERE outbox.id = oldest.id AND bytes_so_far <= bytes_max;
END $$;
