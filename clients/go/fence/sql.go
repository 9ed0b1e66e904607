package fence

import (
	"context"
	"database/sql"
	_ "embed"
	"errors"
	"fmt"
	"strings"
)

// Database checks fencing tokens in one kind of SQL database. Call Install, or add Script to
// the application's migrations.
type Database struct{ show, script string }

var (
	//go:embed postgresql.sql
	postgreSQLScript string
	//go:embed sqlite.sql
	sqliteScript string
)

// The supported databases. They work with any driver for database/sql.
var (
	PostgreSQL = Database{"SELECT oarlock_fence($1::text, $2::bigint)", postgreSQLScript}
	SQLite     = Database{"INSERT INTO oarlock_fence VALUES (?, ?)", sqliteScript}
)

// Script returns the SQL statements that create the table of fencing tokens and its check. Running
// them again is harmless, also from several replicas at once, and upgrades an earlier version.
func (d Database) Script() string { return d.script }

// Install runs Script. For SQLite, the driver must support multiple statements in one call, as the
// common drivers do.
func (d Database) Install(ctx context.Context, db *sql.DB) error {
	if _, err := db.ExecContext(ctx, d.script); err != nil {
		return fmt.Errorf("fence: cannot install the SQL script: %w", err)
	}
	return nil
}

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

// databaseError wraps the error with which a SQL database rejected a fencing token, so that callers
// can match both this package's sentinel error and the driver's error.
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
	case strings.HasPrefix(about, "stale fencing token"):
		return ErrStale
	case strings.Contains(about, " is stale, the newest is "):
		// The message of PostgreSQL, and of earlier versions of the script for SQLite.
		return ErrStale
	}
	return ErrMalformed
}
