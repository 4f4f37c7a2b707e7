#!/usr/bin/env bash
# Runs shellcheck and ruff on every shell and Python file, and mypy on the Python files that are not tests.
# Biome lints JavaScript and CSS and checks their format. It comes from conda-forge unless it is installed.
# The files in unlinted-scripts.txt are left out.
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=$(deploy/build/venv.sh python-linters)
files=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard | grep -vxFf deploy/build/unlinted-scripts.txt)
shell_shebang='^#!.*[/ ](ba|da)?sh( |$)'
shell=() python=() typed=() web=()
while read -r file; do
  [ -f "$file" ] || continue
  first=""
  read -r -n 100 first < "$file" || true
  if [[ $file == *.sh || $first =~ $shell_shebang ]]; then
    shell+=("$file")
  elif [[ $file == *.py || $first == '#!'*python* ]]; then
    python+=("$file")
    [[ $file =~ (^|/)(tests?/|test_) ]] || typed+=("$file")
  elif [[ $file == *.js || $file == *.css ]]; then
    web+=("$file")
  fi
done <<< "$files"
shellcheck --external-sources --source-path=SCRIPTDIR "${shell[@]}"
"$tools/ruff" check --quiet --no-cache --config .config/ruff.toml "${python[@]}"
"$tools/ruff" format --quiet --no-cache --config .config/ruff.toml --diff "${python[@]}"
# The conda client's environment has the type annotations of py-rattler.
client=$(deploy/build/venv.sh conda-client)
"$tools/mypy" --strict --explicit-package-bases --no-error-summary --cache-dir=/dev/null --python-executable "$client/python3" "${typed[@]}"
biome=$(command -v biome) || biome=$(deploy/build/conda.sh biome)/bin/biome
"$biome" check --error-on-warnings --config-path .config/biome.json "${web[@]}"
echo "checked ${#shell[@]} shell, ${#python[@]} Python and ${#web[@]} JavaScript and CSS files"
