package fence

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
)

// Database says how a database is shown a token. Run the file of clients/sql once before.
type Database struct{ show string }

// The databases that have a file in clients/sql.
var (
	PostgreSQL = Database{"SELECT oarlock_fence($1::text, $2::bigint)"}
	SQLite     = Database{"INSERT INTO oarlock_fence VALUES (?, ?)"}
)

// Begin begins a transaction under a lock, and shows the database the token. Use it also for a
// transaction that only reads what a later one writes, and commit that one too: a rollback takes the
// token back.
//
// An ErrStale means that another client has held the lock since: stop working under it. Other errors
// of the database are returned as they are. SQLSTATE 40001 means that the former holder was just
// writing: begin again.
func (d Database) Begin(
	ctx context.Context, db *sql.DB, options *sql.TxOptions, lock string, token uint64,
) (*sql.Tx, error) {
	transaction, err := db.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	if err := d.Show(ctx, transaction, lock, token); err != nil {
		// The error that led here says more.
		_ = transaction.Rollback()
		return nil, err
	}
	return transaction, nil
}

// Show shows a token in a transaction that has begun. It has to be the first statement. After an
// error, roll back.
func (d Database) Show(ctx context.Context, transaction *sql.Tx, lock string, token uint64) error {
	if token > tokenMost {
		return fmt.Errorf("fence: %w: %d", ErrMalformed, token)
	}
	_, err := transaction.ExecContext(ctx, d.show, lock, int64(token))
	if kind := kindOf(err); kind != nil {
		return &refusedByDatabase{kind, err}
	}
	return err
}

// refusedByDatabase has the message of the database, which names the newest token.
type refusedByDatabase struct{ kind, cause error }

func (r *refusedByDatabase) Error() string        { return "fence: " + r.cause.Error() }
func (r *refusedByDatabase) Unwrap() error        { return r.cause }
func (r *refusedByDatabase) Is(target error) bool { return target == r.kind }

// kindOf returns what a database says of a token, or nil if the error is about something else.
func kindOf(err error) error {
	if err == nil {
		return nil
	}
	// The drivers of PostgreSQL have this method.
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
	// SQLite has no codes for errors of triggers.
	_, about, ok := strings.Cut(err.Error(), "oarlock: ")
	switch {
	case !ok:
		return nil
	case strings.Contains(about, " is stale, the newest is "):
		return ErrStale
	}
	return ErrMalformed
}
