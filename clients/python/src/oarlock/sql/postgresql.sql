-- Rejects the fencing token of a client that has lost its lock. Requires PostgreSQL 9.5 or later.
-- Install it with any driver, or with:
--
--     psql -v ON_ERROR_STOP=1 -f postgresql.sql
--
-- The script is one statement. It is safe to run it again, from many replicas at once, and while
-- the fence is in use. Inside a transaction, it blocks other installations until the commit.
--
-- Start every transaction under a lock, here `ledger`, by checking its token. This includes a
-- transaction that only reads data for a later write, which must be committed too:
--
--     BEGIN;
--     SELECT oarlock_fence('ledger', 42);
--
-- Until the new holder has presented its token, the former holder can still write.
--
--     SQLSTATE OL001   the token is stale: stop working under the lock
--     SQLSTATE OL002   the token is missing or malformed
--     SQLSTATE 40001   at REPEATABLE READ and SERIALIZABLE, the former holder was writing
--                      concurrently: retry the transaction
--
-- The error message includes the highest token of the lock. The lock's row stays locked until the
-- transaction ends, so that two holders cannot interleave.
--
-- The table and the functions are created in the first schema of the search path. Other roles need
-- these privileges:
--
--     GRANT USAGE ON SCHEMA app TO writer;
--     GRANT SELECT, INSERT, UPDATE ON app.oarlock_fences TO writer;

DO $install$
DECLARE
    schema_name text := quote_ident(current_schema());
    signature text;
BEGIN
    -- Concurrent CREATE statements fail on the system catalogs, even with IF NOT EXISTS or
    -- OR REPLACE. The key is "oarlock" in ASCII, and must be the same in every release.
    PERFORM pg_advisory_xact_lock(x'6f61726c6f636b'::bigint);

    CREATE TABLE IF NOT EXISTS oarlock_fences (
        lock text PRIMARY KEY,
        token bigint NOT NULL
    );

    -- The token is passed as text, so that a malformed one raises OL002 instead of a type error.
    -- The messages use no format strings, which some drivers would mistake for placeholders.
    CREATE OR REPLACE FUNCTION oarlock_fence(lock_name text, shown text) RETURNS bigint
    LANGUAGE plpgsql AS $$
    DECLARE
        given bigint;
        newest bigint;
    BEGIN
        IF lock_name IS NULL OR lock_name = '' THEN
            RAISE EXCEPTION 'oarlock: the name of the lock is missing' USING ERRCODE = 'OL002';
        END IF;
        IF shown ~ '^[0-9]{1,16}$' THEN
            given := shown::bigint;
        END IF;
        -- The upper bound is the largest integer that JSON represents exactly. Accepting a greater
        -- token would lock out all real holders.
        IF given BETWEEN 1 AND 9007199254740991 THEN
            INSERT INTO oarlock_fences AS known (lock, token) VALUES (lock_name, given)
                ON CONFLICT (lock) DO UPDATE SET token = excluded.token WHERE known.token <= excluded.token;
            IF FOUND THEN
                RETURN given;
            END IF;
        END IF;
        SELECT token INTO newest FROM oarlock_fences WHERE lock = lock_name;
        IF given BETWEEN 1 AND 9007199254740991 THEN
            RAISE EXCEPTION USING
                ERRCODE = 'OL001',
                MESSAGE = concat('oarlock: token ', given, ' of lock "', lock_name, '" is stale, the newest is ', newest),
                HINT = 'Another client has held the lock since. Stop working under it.';
        END IF;
        RAISE EXCEPTION USING
            ERRCODE = 'OL002',
            MESSAGE = concat(
                'oarlock: the token of lock "', lock_name, '" is ',
                CASE WHEN coalesce(shown, '') = '' THEN 'missing' ELSE 'malformed' END,
                ', the newest is ', coalesce(newest::text, 'not known')),
            HINT = 'Pass the token that the acquire returned: a whole number from 1.';
    END
    $$;

    CREATE OR REPLACE FUNCTION oarlock_fence(lock_name text, token bigint) RETURNS bigint
    LANGUAGE sql AS $$ SELECT oarlock_fence(lock_name, token::text) $$;

    -- Pin the search path, so that all callers use the same table. Two tables would each see only
    -- some of the tokens.
    FOREACH signature IN ARRAY ARRAY['(text, text)', '(text, bigint)'] LOOP
        EXECUTE concat(
            'ALTER FUNCTION ', schema_name, '.oarlock_fence', signature,
            ' SET search_path = ', schema_name, ', pg_temp');
    END LOOP;
END
$install$;
