#!/usr/bin/env bash
# Creates a Python environment in the cache with the Kubernetes and gRPC clients pinned in python-client.txt, and prints
# the path of its python3. The system's Python is not changed.
# Usage: python-client.sh
set -euo pipefail
bin=$("$(dirname "$(realpath "$0")")/venv.sh" python-client)
echo "$bin/python3"
