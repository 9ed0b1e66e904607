#!/usr/bin/env bash
# Checks the format and lints of the TypeScript client and its test programs, and type-checks the
# client. Missing tools are installed into the target directory, and the compiler from Debian.
. "$(dirname "${BASH_SOURCE[0]}")/../support/prelude.sh"

command -v tsc >/dev/null || install_debian node-typescript
use_venv typescript deno==2.9.8

# Debian ships Node's type declarations in the nodejs package, which may be older than the installed
# Node. Extract the package instead of installing it.
if [ ! -d "$venv/debian" ]; then
    [ -n "$(with_apt_lock apt-cache madison nodejs)" ] || apt_get update
    version=$(with_apt_lock apt-cache madison nodejs | awk 'NR == 1 { print $3 }')
    (cd "$venv" && apt_get download "nodejs=$version" && dpkg-deb -x nodejs_*.deb debian)
fi

export DENO_NO_UPDATE_CHECK=1 DENO_DIR="$venv/cache" NO_COLOR=1
client=clients/typescript
ours=("$client"/src "$client"/tests "$client"/types "$client"/examples tests/clients/conformance/typescript)
"$venv/bin/deno" fmt --quiet --check --line-width 100 "${ours[@]}"
"$venv/bin/deno" lint --quiet --rules-exclude=no-explicit-any "${ours[@]}"
tsc --project "$client" --typeRoots "$venv/debian/usr/share/nodejs/@types"
