//go:build darwin || dragonfly || freebsd || linux || netbsd || openbsd

package fence

import (
	"os"
	"syscall"
)

// lockFile locks a file exclusively until it is closed.
func lockFile(file *os.File) error {
	return syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
}
