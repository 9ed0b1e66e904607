-- Rejects the fencing token of a client that has lost its lock. Requires SQLite 3.38 or later.
-- Install it once:
--
--     sqlite3 app.db <sqlite.sql
--
-- Start every transaction under a lock, here `ledger`, by checking its token. This includes a
-- transaction that only reads data for a later write, which must be committed too:
--
--     BEGIN;
--     INSERT INTO oarlock_fence VALUES ('ledger', 42);
--
-- Until the new holder has presented its token, the former holder can still write.
--
-- The statement fails for a stale, missing or malformed token, and the error message includes the
-- highest token of the lock. Roll the transaction back in that case, as most libraries do when a
-- statement fails. The `sqlite3` shell instead continues with the next line and commits, unless it
-- is started with `-bail`:
--
--     sqlite3 -bail app.db <changes.sql

CREATE TABLE IF NOT EXISTS oarlock_fences (
    lock TEXT PRIMARY KEY,
    token INTEGER NOT NULL
);

CREATE VIEW IF NOT EXISTS oarlock_fence AS SELECT lock, token FROM oarlock_fences;

CREATE TRIGGER IF NOT EXISTS oarlock_fence_check INSTEAD OF INSERT ON oarlock_fence
BEGIN
    -- Before SQLite 3.47, RAISE accepts only a constant message. json_extract quotes an invalid
    -- path in its error, so the message is passed as the path.
    SELECT json_extract('{}', 'oarlock: ' || CASE
        WHEN coalesce(NEW.lock, '') = '' THEN 'the name of the lock is missing'
        ELSE 'the token of lock "' || NEW.lock || '" is ' || CASE
            WHEN coalesce(NEW.token, '') = '' THEN 'missing'
            -- The upper bound is the largest integer that JSON represents exactly. Accepting a
            -- greater token would lock out all real holders.
            WHEN NEW.token GLOB '*[^0-9]*' OR CAST(NEW.token AS INTEGER) NOT BETWEEN 1 AND 9007199254740991
                THEN 'malformed'
            ELSE 'stale'
        END || ', the newest is ' || coalesce((SELECT token FROM oarlock_fences WHERE lock = NEW.lock), 'not known')
    END)
    WHERE coalesce(NEW.lock, '') = ''
        OR coalesce(NEW.token, '') = ''
        OR NEW.token GLOB '*[^0-9]*'
        OR CAST(NEW.token AS INTEGER) NOT BETWEEN 1 AND 9007199254740991
        OR CAST(NEW.token AS INTEGER) < (SELECT token FROM oarlock_fences WHERE lock = NEW.lock);
    INSERT INTO oarlock_fences (lock, token) VALUES (NEW.lock, CAST(NEW.token AS INTEGER))
        ON CONFLICT (lock) DO UPDATE SET token = excluded.token;
END;
