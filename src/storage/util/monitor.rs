//! A monitor: a mutex-protected value with a condition variable.
//!
//! In tests, the monitor can use the primitives of `shuttle`, so that the same code runs under a
//! scheduler that explores many thread interleavings.

use std::time::Duration;

#[cfg(not(test))]
pub(crate) use standard::{Guard, Monitor};
#[cfg(test)]
pub(crate) use switched::{Guard, Monitor};

mod standard {
    use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

    use super::Duration;
    use crate::util::mutex::lock;

    pub(crate) type Guard<'a, T> = MutexGuard<'a, T>;

    /// A mutex-protected value with a condition variable, with which the storage layer's threads
    /// wait for state changes. Tests can substitute the primitives of `shuttle` to explore thread
    /// interleavings.
    pub(crate) struct Monitor<T> {
        value: Mutex<T>,
        changed: Condvar,
    }

    impl<T> Monitor<T> {
        pub(crate) fn new(value: T) -> Self {
            Self { value: Mutex::new(value), changed: Condvar::new() }
        }

        pub(crate) fn lock(&self) -> Guard<'_, T> {
            lock(&self.value)
        }

        /// Wakes all waiting threads.
        pub(crate) fn notify(&self) {
            self.changed.notify_all();
        }

        /// Waits for the next [`Self::notify`], or until `limit` has elapsed. Spurious wakeups are
        /// possible.
        pub(crate) fn wait<'a>(
            &self,
            guard: Guard<'a, T>,
            limit: Option<Duration>,
        ) -> Guard<'a, T> {
            match limit {
                Some(limit) => {
                    let waited = self.changed.wait_timeout(guard, limit);
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
                None => self.changed.wait(guard).unwrap_or_else(PoisonError::into_inner),
            }
        }
    }
}

#[cfg(test)]
mod switched {
    use std::ops::{Deref, DerefMut};

    use super::{Duration, standard};

    /// Uses shuttle's primitives if it is created on a shuttle thread, and the standard ones
    /// otherwise.
    pub(crate) enum Monitor<T> {
        Standard(standard::Monitor<T>),
        Scheduled(Box<(shuttle::sync::Mutex<T>, shuttle::sync::Condvar)>),
    }

    pub(crate) enum Guard<'a, T> {
        Standard(standard::Guard<'a, T>),
        Scheduled(shuttle::sync::MutexGuard<'a, T>),
    }

    impl<T> Monitor<T> {
        pub(crate) fn new(value: T) -> Self {
            if crate::state_machine::tests::thread_schedules::is_scheduled() {
                let value = shuttle::sync::Mutex::new(value);
                Self::Scheduled(Box::new((value, shuttle::sync::Condvar::new())))
            } else {
                Self::Standard(standard::Monitor::new(value))
            }
        }

        pub(crate) fn lock(&self) -> Guard<'_, T> {
            match self {
                Self::Standard(monitor) => Guard::Standard(monitor.lock()),
                Self::Scheduled(parts) => Guard::Scheduled(parts.0.lock().expect("not poisoned")),
            }
        }

        pub(crate) fn notify(&self) {
            match self {
                Self::Standard(monitor) => monitor.notify(),
                Self::Scheduled(parts) => parts.1.notify_all(),
            }
        }

        pub(crate) fn wait<'a>(
            &'a self,
            guard: Guard<'a, T>,
            limit: Option<Duration>,
        ) -> Guard<'a, T> {
            match (self, guard) {
                (Self::Standard(monitor), Guard::Standard(guard)) => {
                    Guard::Standard(monitor.wait(guard, limit))
                }
                (Self::Scheduled(parts), Guard::Scheduled(guard)) if limit.is_none() => {
                    Guard::Scheduled(parts.1.wait(guard).expect("no thread panicked"))
                }
                // Model a timed wait as one that can time out at any moment.
                (Self::Scheduled(_), guard) => {
                    drop(guard);
                    shuttle::thread::yield_now();
                    self.lock()
                }
                (Self::Standard(_), Guard::Scheduled(_)) => {
                    unreachable!("a guard of another monitor")
                }
            }
        }
    }

    impl<T> Deref for Guard<'_, T> {
        type Target = T;

        fn deref(&self) -> &T {
            match self {
                Self::Standard(guard) => guard,
                Self::Scheduled(guard) => guard,
            }
        }
    }

    impl<T> DerefMut for Guard<'_, T> {
        fn deref_mut(&mut self) -> &mut T {
            match self {
                Self::Standard(guard) => guard,
                Self::Scheduled(guard) => guard,
            }
        }
    }
}
