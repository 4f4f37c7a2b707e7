#!/usr/bin/env bash
# Makes a Python environment in a folder of the cache that holds Kubernetes' client: the packages of python-client.txt, in these
# versions, and no others. Nothing of this machine's Python is changed. Usage: python-client.sh    prints the path of its python3
set -euo pipefail
bin=$("$(dirname "$(realpath "$0")")/venv.sh" python-client)
echo "$bin/python3"
