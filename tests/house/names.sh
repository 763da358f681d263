#!/usr/bin/env bash
# Checks that no two headers define a type of the same name in the same namespace. The linker does not
# see such a clash: it keeps one of the two destructors, and the program crashes.
#
# Usage: names.sh ROOT
set -euo pipefail
cd "$1"

find proto daemon client cuda tests -name '*.h' | LC_ALL=C sort | xargs awk '
  FNR == 1 { space = "" }
  /^namespace .*\{/ { space = $2 "::" }
  /^(class|struct|union|enum class) .*\{/ {
    line = $0
    sub(/^(class|struct|union|enum class) /, "", line)
    while (sub(/^(alignas\([^)]*\)|[A-Z_]+\([^)]*\)) /, "", line)) {}
    match(line, /^[A-Za-z0-9_:]+/)
    name = space substr(line, 1, RLENGTH)
    sub(/:$/, "", name)
    types++
    if (name in header && header[name] != FILENAME) {  # within one it is a specialization
      printf "%s is defined in %s and in %s; rename one\n", name, header[name], FILENAME
      clashes++
    }
    header[name] = FILENAME
  }
  END {
    if (types < 100) { print "found only " types " types; is this the root?"; exit 1 }
    if (clashes) exit 1
    print types " types, each with a name of its own"
  }'
