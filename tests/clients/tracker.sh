#!/usr/bin/env bash
# Runs Tracker clients against three nodes: scripts with curl and jq, and a stock gRPC client
# without a proto file.
#
#     tests/clients/tracker.sh
. "$(dirname "${BASH_SOURCE[0]}")/../support/prelude.sh"

require curl jq
use_cluster
use_venv tracker --only-binary :all: grpcio==1.86.1 grpcio-reflection==1.86.0

tests/clients/tracker/scripts.sh "http://${OARLOCK_ENDPOINTS%%,*}"
for endpoint in ${OARLOCK_ENDPOINTS//,/ }; do
    "$venv/bin/python" tests/clients/tracker/grpc_client.py "$endpoint"
done
echo "Tracker's scripts and gRPC clients work"
