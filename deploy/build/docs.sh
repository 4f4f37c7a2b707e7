#!/usr/bin/env bash
# Renders the manual with mdBook and the Rust API with rustdoc. Warnings and broken links are errors.
# Usage: docs.sh [manual|api]    both by default
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

render_manual() {
  local work=$target/manual-source page link mdbook lychee
  mdbook=$(deploy/build/conda.sh mdbook)/bin/mdbook
  lychee=$(deploy/build/conda.sh lychee)/bin/lychee
  rm -rf "$work"
  mkdir -p "$work/src"
  # The book has the repository's layout, so that the pages' relative links work in both.
  sed -E 's|\]\(\.\./|](/|; s|\]\(([^/)])|](docs/\1|; s|\]\(/|](|' docs/SUMMARY.md > "$work/src/SUMMARY.md"
  while read -r page; do
    cp --parents "$page" "$work/src"
    while read -r link; do
      link=$(realpath -m --relative-to=. "$(dirname "$page")/$link")
      # A missing file, or a page that the summary lacks, becomes a broken link.
      [[ $link == *.md || ! -f $link ]] || cp --parents "$link" "$work/src"
    done < <(grep -oP '\]\(\K[^)#:]+(?=[)#])' "$page")
  done < <(grep -oP '\]\(\K[^)]+' "$work/src/SUMMARY.md")
  # In the book, the table of contents is the sidebar and no page.
  sed -i -E 's|\[([^]]+)\]\(docs/SUMMARY\.md\)|\1|' "$work/src/README.md"
  cp .config/book.toml "$work"
  MDBOOK_LOG=warn "$mdbook" build --dest-dir "$target/manual" "$work" 2>&1 | tee "$work/warnings"
  [ ! -s "$work/warnings" ]
  "$lychee" --offline --include-fragments --no-progress --root-dir "$target/manual" --index-files index.html "$target/manual"
  echo "docs.sh: the manual is $target/manual/index.html"
}

render_api() {
  deploy/build/rocksdb.sh
  # Selecting an example enables the features of dev-dependencies, so cargo reuses the dependencies that clippy has checked.
  local targets=(--lib --bin fairlead --example ipvs)
  RUSTDOCFLAGS="-D warnings" cargo doc --workspace "${targets[@]}" --no-deps --locked --document-private-items
}

case ${1:-} in
  manual) render_manual ;;
  api) render_api ;;
  "") render_manual; render_api ;;
  *) echo "usage: docs.sh [manual|api]" >&2; exit 2 ;;
esac
