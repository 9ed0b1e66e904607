#!/usr/bin/env bash
# Runs the programs in docs/recipes/hold against a cluster. OARLOCK_BIN is the path of the binary.
# Missing languages are installed from Debian.
set -euo pipefail
exec </dev/null
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

missing=()
command -v javac >/dev/null || missing+=(default-jdk-headless)
command -v ruby >/dev/null || missing+=(ruby)
command -v php >/dev/null || missing+=(php-cli)
command -v mcs >/dev/null && [ -e /usr/lib/mono/4.5/System.Net.Http.dll ] || missing+=(mono-mcs libmono-system-net-http4.0-cil)
if [ ${#missing[@]} -gt 0 ]; then
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
fi

: "${OARLOCK_BIN:?has to name the program oarlock}"
PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=clients/python/src:clients/python/tests python3 tests/clients/test_languages.py "$@"
