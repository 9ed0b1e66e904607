package fence

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
)

// Database checks fencing tokens in one kind of SQL database. Install the matching script from
// clients/sql first.
type Database struct{ show string }

// The databases that have a script in clients/sql.
var (
	PostgreSQL = Database{"SELECT oarlock_fence($1::text, $2::bigint)"}
	SQLite     = Database{"INSERT INTO oarlock_fence VALUES (?, ?)"}
)

// Begin starts a transaction and checks the fencing token in it. Also use it for a transaction that
// only reads data for a later write, and commit that transaction: a rollback would discard the
// recorded token.
//
// ErrStale means that another client has acquired the lock since, and the caller must stop working.
// Other database errors are returned unchanged. SQLSTATE 40001 means that the former holder was
// writing concurrently; retry the transaction.
func (d Database) Begin(
	ctx context.Context, db *sql.DB, options *sql.TxOptions, lock string, token uint64,
) (*sql.Tx, error) {
	transaction, err := db.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	if err := d.Show(ctx, transaction, lock, token); err != nil {
		// The original error is more useful than that of the rollback.
		_ = transaction.Rollback()
		return nil, err
	}
	return transaction, nil
}

// Show checks a fencing token in an open transaction, as its first statement. Roll back after an
// error.
func (d Database) Show(ctx context.Context, transaction *sql.Tx, lock string, token uint64) error {
	if token > tokenMax {
		return fmt.Errorf("fence: %w: %d", ErrMalformed, token)
	}
	_, err := transaction.ExecContext(ctx, d.show, lock, int64(token))
	if kind := kindOf(err); kind != nil {
		return &databaseError{kind, err}
	}
	return err
}

// databaseError wraps the database's error for a rejected token, which includes the highest token.
type databaseError struct{ kind, cause error }

func (r *databaseError) Error() string        { return "fence: " + r.cause.Error() }
func (r *databaseError) Unwrap() error        { return r.cause }
func (r *databaseError) Is(target error) bool { return target == r.kind }

// kindOf maps a database error to a sentinel error. It returns nil if the error is not about the
// token.
func kindOf(err error) error {
	if err == nil {
		return nil
	}
	// PostgreSQL drivers implement this method.
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		switch coded.SQLState() {
		case "OL001":
			return ErrStale
		case "OL002":
			return ErrMalformed
		}
		return nil
	}
	// SQLite has no error codes for triggers, so match the message.
	_, about, ok := strings.Cut(err.Error(), "oarlock: ")
	switch {
	case !ok:
		return nil
	case strings.Contains(about, " is stale, the newest is "):
		return ErrStale
	}
	return ErrMalformed
}
