package fence

import (
	"os"
	"syscall"
	"unsafe"
)

var lockFileEx = syscall.NewLazyDLL("kernel32.dll").NewProc("LockFileEx")

// lockFile locks a file exclusively until it is closed.
func lockFile(file *os.File) error {
	// LOCKFILE_EXCLUSIVE_LOCK and LOCKFILE_FAIL_IMMEDIATELY.
	const flags = 2 | 1
	var from syscall.Overlapped
	locked, _, err := lockFileEx.Call(file.Fd(), flags, 0, 1, 0, uintptr(unsafe.Pointer(&from)))
	if locked == 0 {
		return err
	}
	return nil
}
