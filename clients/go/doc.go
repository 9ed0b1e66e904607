// Package oarlock is the client of oarlock, a replicated lock service.
//
//	client, err := oarlock.New(oarlock.Options{})
//	…
//	lock, err := client.Lock(ctx, "billing/invoices", oarlock.Wait(5*time.Minute))
//	if err != nil {
//		return err
//	}
//	defer lock.Release(ctx)
//	return sendInvoices(lock.Context(), lock.Token())
//
// The client renews a lock in the background until it is released. If the lock is lost, its context
// is cancelled. Lock.Context describes when that leaves time to stop.
//
// The subpackage fence rejects stale fencing tokens, and the subpackage oarlocktest supports the
// tests of applications.
package oarlock

// Version is the version of this library.
const Version = "0.6.0"
