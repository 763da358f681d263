#!/usr/bin/env bash
# Checks that every source file has at most 500 lines, and begins with a comment that says what it is. Checks
# that every test has a tier.
#
# Usage: files.sh ROOT
set -euo pipefail
cd "$1"

lines_max=500
files=0
bad=0
complain() { printf '%s\n' "$1"; bad=$((bad + 1)); }

while IFS= read -r file; do
  files=$((files + 1))
  mapfile -t text <"$file"
  lines=${#text[@]}
  if [ "$lines" -gt "$lines_max" ]; then
    complain "$file: $lines lines, at most $lines_max; split it by concept"
  fi
  # The first line, or the second after an interpreter's line.
  first=${text[0]:-}
  [[ "$first" != '#!'* ]] || first=${text[1]:-}
  # A line that begins with '#' is a comment where it is one in that language, not in C and C++.
  case "$file" in
    *.sh | *.py | CMakeLists.txt | */CMakeLists.txt) begin='#|"""' ;;
    *) begin='//|/\*' ;;
  esac
  if ! [[ "$first" =~ ^($begin)[[:space:]]?[^[:space:]]+([[:space:]]+[^[:space:]]+)+ ]]; then
    complain "$file: begins with '$first'; begin with a comment that says what the file is"
  fi
done < <(find proto daemon client cuda deploy tests CMakeLists.txt -type f \
           \( -name '*.cc' -o -name '*.h' -o -name '*.hpp' -o -name '*.c' -o -name '*.cu' \
              -o -name '*.js' -o -name '*.css' -o -name '*.py' -o -name '*.sh' -o -name '*.proto' -o -name CMakeLists.txt \) | sort)

# A test that its folder's CMakeLists.txt does not name would never run. tests/run.sh runs those left out here.
for file in tests/*/*_test.{cc,py} tests/{client,core}/*/*_test.cc tests/python/*/*_test.py; do
  case "$file" in
    tests/arm/* | tests/rdma/* | tests/gate/clang_tidy_test.py) continue ;;
    tests/kubernetes/chart_test.py | tests/kubernetes/kubelet_test.py) continue ;;
  esac
  name=$(basename "$file")
  grep -v '^ *#' "$(cut -d/ -f1,2 <<<"$file")/CMakeLists.txt" | grep -E "[ (]${name%_test.*}(_test\.cc)?([ )]|\$)" >/dev/null ||
    complain "$file: give it a tier in CMakeLists.txt"
done

if [ "$files" -lt 20 ]; then complain "only $files files found under $1; is that the root?"; fi
echo "$files files looked at, $bad complaints"
[ "$bad" -eq 0 ]
