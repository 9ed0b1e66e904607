#!/usr/bin/env bash
# Checks the format and lints of the TypeScript client and its test programs, and type-checks the
# client and the examples of its README. Missing tools are installed into the target directory, and
# the compiler from Debian.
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
node_types=$venv/debian/usr/share/nodejs/@types
tsc --project "$client" --typeRoots "$node_types"

# Each example becomes a module of an application, named after its line in the README.
application=$(mktemp -d)
trap 'rm -r "$application"' EXIT
mkdir "$application/node_modules"
ln -s "$PWD/$client" "$application/node_modules/oarlock"
echo 'declare module "pg";' >"$application/pg.d.ts"
awk -v directory="$application" '
    /^```js$/ { file = directory "/README-line-" NR ".mjs"; next }
    /^```/ { file = "" }
    file { print > file }
' "$client/README.md"

# The examples are JavaScript, so their parameters and caught errors have no declared types.
tsc --noEmit --allowJs --checkJs --strict --noImplicitAny false --useUnknownInCatchVariables false \
    --module node16 --target es2022 --lib es2022 --skipLibCheck --types node --typeRoots "$node_types" \
    "$application/pg.d.ts" "$application"/*.mjs
