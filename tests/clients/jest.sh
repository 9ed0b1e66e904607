#!/usr/bin/env bash
# Runs the packed TypeScript client under Jest with its default configuration, and bundles it with
# esbuild. Both tools are extracted from Debian's packages into the target directory:
# installing them would replace the installed Node with Debian's.
. "$(dirname "${BASH_SOURCE[0]}")/../support/prelude.sh"

require node npm
use_binary

tools=$target/jest-tools
if [ ! -e "$tools/complete" ]; then
    rm -rf "$tools"
    mkdir -p "$tools/debs"
    [ -n "$(with_apt_lock apt-cache madison jest)" ] || apt_get update
    dependencies=$(with_apt_lock apt-cache depends --recurse --important jest)
    mapfile -t packages < <(grep -E '^(node-|libjs-|handlebars|jest)' <<<"$dependencies")
    (cd "$tools/debs" && apt_get download esbuild "${packages[@]}")
    find "$tools/debs" -name '*.deb' -print0 | xargs -0 -I{} dpkg-deb -x {} "$tools"
    # Only Debian's build of Node searches /usr/share/nodejs. Every build searches node_modules.
    mv "$tools/usr/share/nodejs" "$tools/usr/share/node_modules"
    ln -s node_modules "$tools/usr/share/nodejs"
    # Debian adds its own directories to a default, from a variable that only its build of Node has.
    sed -i "s/moduleDirectories: .*node_relative_path.*/moduleDirectories: ['node_modules'],/" \
        "$tools/usr/share/node_modules/jest-config/build/Defaults.js"
    rm -r "$tools/debs"
    touch "$tools/complete"
fi

project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
mkdir -p "$project/node_modules/oarlock"
archive=$(npm pack --silent --offline --pack-destination "$project" ./clients/typescript)
tar -xzf "$project/$archive" -C "$project/node_modules/oarlock" --strip-components 1
cp clients/typescript/tests/hosts/jest-cases.js "$project/app.test.js"
cp clients/typescript/tests/hosts/bundled.mjs "$project/app.mjs"
cd "$project"
echo '{}' >package.json

node "$tools/usr/bin/jest" --cacheDirectory "$project/cache"

for format in cjs:cjs esm:mjs; do
    "$tools/usr/bin/esbuild" app.mjs --bundle --minify --platform=node --log-level=warning \
        --format="${format%:*}" --outfile="bundle.${format#*:}"
done
rm -r node_modules
node bundle.cjs
node bundle.mjs
