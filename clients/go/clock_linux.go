package oarlock

import (
	"syscall"
	"time"
	"unsafe"
)

// clockBoottime is CLOCK_BOOTTIME, for which the standard library has no constant.
const clockBoottime = 7

// hasBoottime is false in sandboxes that forbid the system call. It is determined once, because
// readings of different clocks cannot be compared.
var hasBoottime = func() bool { _, ok := boottime(); return ok }()

// sinceBoot reads the lease clock: the time since boot, including suspended time.
func sinceBoot() time.Duration {
	if hasBoottime {
		now, _ := boottime()
		return now
	}
	return sinceStart()
}

func boottime() (time.Duration, bool) {
	var now syscall.Timespec
	_, _, failed := syscall.RawSyscall(
		syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0)
	return time.Duration(now.Nano()), failed == 0
}
