#!/usr/bin/env bash
# Installs the Go client outside the checkout, from a module zip and from a local Git URL, and runs
# the first example of its README with each.
. "$(dirname "${BASH_SOURCE[0]}")/../../support/prelude.sh"

require go git
use_binary

for name in "${!OARLOCK_@}"; do
    if [ "$name" != OARLOCK_BIN ]; then
        unset "$name"
    fi
done
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Nothing may come from the network or from the user's module cache.
export GOMODCACHE=$work/modules GOFLAGS=-modcacherw GOSUMDB=off GOTOOLCHAIN=local GOWORK=off
export GOPRIVATE='' GONOPROXY='' GIT_ALLOW_PROTOCOL=file:https
# A binary built with fault injection refuses to start without this variable.
export OARLOCK_PROOF=1

# A repository with the tracked files of the client, as they are in the working tree.
repository=$work/oarlock
git init --quiet --initial-branch=main "$repository"
git ls-files -z clients/go | xargs -0 cp --parents --target-directory="$repository"
git -C "$repository" add .
git -C "$repository" -c user.name=test -c user.email=test@example.invalid commit --quiet --message=client

# The module's path depends on the URL of the repository.
module=$(sed -n 's/^module //p' clients/go/go.mod)

# A module proxy in a directory, with the zip that a public proxy would serve.
version=v$(sed -n 's/^const Version = "\(.*\)"$/\1/p' clients/go/doc.go)
versions=$work/proxy/example.invalid/oarlock/@v
mkdir -p "$versions"
git -C "$repository" archive --prefix="example.invalid/oarlock@$version/" --output="$versions/$version.zip" main:clients/go
cp clients/go/go.mod "$versions/$version.mod"
echo "{\"Version\": \"$version\"}" >"$versions/$version.info"

# Usage: check NAME REPLACEMENT
check() (
    mkdir "$work/$1"
    awk '/^```go$/ { found = 1; next } found && /^```$/ { exit } found' clients/go/README.md >"$work/$1/main.go"
    cd "$work/$1"
    cat >main_test.go <<GO
package main

import (
    "strings"
    "testing"

    "$module/fence"
    "$module/oarlocktest"
)

func TestFirstExample(t *testing.T) {
    t.Setenv("OARLOCK_ENDPOINTS", oarlocktest.Start(t).Endpoint())
    main()
    if !strings.Contains(fence.SQLite.Script(), "CREATE TRIGGER") {
        t.Fatal("the SQL script is missing")
    }
}
GO
    go mod init example 2>/dev/null
    go mod edit -replace "$module=$2"
    go mod tidy
    installed=$(go list -m -f '{{.Dir}}' "$module")
    cmp "$installed/LICENSE-MIT" "$OLDPWD/LICENSE-MIT"
    cmp "$installed/LICENSE-APACHE" "$OLDPWD/LICENSE-APACHE"
    go test -vet=off -v . | tee output
    grep -q '^sending invoices with fencing token [0-9]' output
)

GOPROXY=file://$work/proxy check zip "example.invalid/oarlock@$version"
# Go accepts only remote URLs, so Git maps an https URL to the local repository.
GOPROXY=direct GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0="url.file://$repository.insteadOf" \
    GIT_CONFIG_VALUE_0=https://example.invalid/oarlock check git example.invalid/oarlock.git/clients/go@main
