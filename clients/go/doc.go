// Package oarlock is the client of oarlock, a replicated lock service.
//
//	client, err := oarlock.New(oarlock.Options{})
//	…
//	lock, err := client.Lock(ctx, "deploy/prod", oarlock.Wait(5*time.Minute))
//	if err != nil {
//		return err
//	}
//	defer lock.Release(ctx)
//	return deploy(lock.Context(), lock.Token())
//
// The client renews a lock in the background until it is released. If the lock is lost, its context
// is cancelled before another client can acquire the lock.
package oarlock
