package oarlock_test

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"oarlock"
	"oarlock/fence"
)

// fromCheckout returns a file of the oarlock repository. It skips the test in a copy of the module.
func fromCheckout(t *testing.T, path string) string {
	t.Helper()
	if _, err := os.Stat("../../Cargo.toml"); err != nil {
		t.Skip("the module is not in a checkout of oarlock")
	}
	text, err := os.ReadFile(filepath.Join("../..", path))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func TestVersionEqualsThatOfTheWorkspace(t *testing.T) {
	if !strings.Contains(fromCheckout(t, "Cargo.toml"), "\nversion = \""+oarlock.Version+"\"\n") {
		t.Fatalf("Cargo.toml does not have the version %s; update Version in doc.go", oarlock.Version)
	}
}

// Go omits symbolic links when it downloads a module, so the module needs copies.
func TestLicenseFilesAreCopies(t *testing.T) {
	for _, name := range []string{"LICENSE-APACHE", "LICENSE-MIT"} {
		isEqual := fromCheckout(t, "clients/go/"+name) == fromCheckout(t, name)
		if info, err := os.Lstat(name); err != nil || !info.Mode().IsRegular() || !isEqual {
			t.Errorf("replace clients/go/%s with a copy of the file in the repository's root", name)
		}
	}
}

func TestSQLScriptsEqualTheirOriginals(t *testing.T) {
	for name, database := range map[string]fence.Database{"postgresql.sql": fence.PostgreSQL, "sqlite.sql": fence.SQLite} {
		if database.Script() != fromCheckout(t, "src/client/fence/"+name) {
			t.Errorf("copy src/client/fence/%s to clients/go/fence", name)
		}
	}
}

func TestLockNameMatchesTheSharedVectors(t *testing.T) {
	var vectors []struct{ Prefix, Text, Name string }
	err := json.Unmarshal([]byte(fromCheckout(t, "tests/clients/conformance/lock-names.json")), &vectors)
	if err != nil || len(vectors) == 0 {
		t.Fatal(err)
	}
	for _, vector := range vectors {
		if name := oarlock.LockName(vector.Prefix, vector.Text); name != vector.Name {
			t.Errorf("%q: got %s; want %s", vector.Text, name, vector.Name)
		}
	}
}

func TestErrorMessageIsEscapedLikeTheSharedVectors(t *testing.T) {
	var vectors [][2]string
	err := json.Unmarshal([]byte(fromCheckout(t, "tests/clients/conformance/escaped-text.json")), &vectors)
	if err != nil || len(vectors) == 0 {
		t.Fatal(err)
	}
	prefix := (&oarlock.Refused{}).Error()
	for _, vector := range vectors {
		for _, text := range vector {
			if message := (&oarlock.Refused{Detail: text}).Error(); message != prefix+vector[1] {
				t.Errorf("%q: got %q; want %q", text, message, prefix+vector[1])
			}
		}
	}
}
