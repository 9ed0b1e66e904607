-- Rejects the fencing token of a client that has lost its lock. Requires SQLite 3.24 or later.
-- Install it with any driver that runs scripts, or with:
--
--     sqlite3 -bail -cmd '.timeout 10000' app.db <sqlite.sql
--
-- It is safe to run the script again, from many processes at once, and while the fence is in use.
-- As for any access to a shared database, the connection needs a busy timeout.
--
-- Start every transaction under a lock, here `ledger`, by checking its token. This includes a
-- transaction that only reads data for a later write, which must be committed too:
--
--     BEGIN;
--     INSERT INTO oarlock_fence VALUES ('ledger', 42);
--
-- Until the new holder has presented its token, the former holder can still write.
--
-- A rejected token raises a constraint error (SQLITE_CONSTRAINT_TRIGGER) whose message starts with:
--
--     oarlock: stale fencing token       stop working under the lock
--     oarlock: missing fencing token
--     oarlock: malformed fencing token
--     oarlock: missing lock name
--
-- Roll the transaction back in that case, as most libraries do when a statement fails. The
-- `sqlite3` shell instead continues with the next line and commits, unless it is started with
-- `-bail`:
--
--     sqlite3 -bail app.db <changes.sql

CREATE TABLE IF NOT EXISTS oarlock_fences (
    lock TEXT PRIMARY KEY,
    token INTEGER NOT NULL
);

CREATE VIEW IF NOT EXISTS oarlock_fence AS SELECT lock, token FROM oarlock_fences;

-- SQLite cannot replace a trigger in one statement, and every check would fail between a DROP and a
-- CREATE. Each version of the trigger therefore has its own name, and the previous one is dropped
-- last. Running both in the meantime is harmless.
CREATE TRIGGER IF NOT EXISTS oarlock_fence_check_v2 INSTEAD OF INSERT ON oarlock_fence
BEGIN
    -- Before SQLite 3.47, RAISE accepts only a constant message.
    SELECT CASE
        WHEN coalesce(NEW.lock, '') = ''
            THEN RAISE(ABORT, 'oarlock: missing lock name')
        WHEN coalesce(NEW.token, '') = ''
            THEN RAISE(ABORT, 'oarlock: missing fencing token')
        -- The upper bound is the largest integer that JSON represents exactly. Accepting a greater
        -- token would lock out all real holders.
        WHEN NEW.token GLOB '*[^0-9]*' OR CAST(NEW.token AS INTEGER) NOT BETWEEN 1 AND 9007199254740991
            THEN RAISE(ABORT, 'oarlock: malformed fencing token: expected an integer from 1 to 2^53 - 1')
        -- Released clients recognize this error by the words " is stale, the newest is ".
        WHEN CAST(NEW.token AS INTEGER) < (SELECT token FROM oarlock_fences WHERE lock = NEW.lock)
            THEN RAISE(ABORT, 'oarlock: stale fencing token: this one is stale, the newest is in table oarlock_fences')
    END;
    INSERT INTO oarlock_fences (lock, token) VALUES (NEW.lock, CAST(NEW.token AS INTEGER))
        ON CONFLICT (lock) DO UPDATE SET token = excluded.token;
END;

DROP TRIGGER IF EXISTS oarlock_fence_check;
