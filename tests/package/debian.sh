#!/usr/bin/env bash
# Makes the Debian packages and has lintian check them. Also checks the manual pages and the completion.
#
# Usage: debian.sh BUILD_FOLDER
set -euo pipefail

build=$(realpath "$1")
here=$(realpath "$(dirname "$0")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
bad=0
complain() { printf '%s\n' "$1"; bad=$((bad + 1)); }

cpack --config "$build/CPackConfig.cmake" -B "$work" >"$work/cpack.txt" 2>&1 || { cat "$work/cpack.txt"; exit 1; }
packages=("$work"/*.deb)
[ "${#packages[@]}" -eq 3 ] || complain "these are not three packages: ${packages[*]}"
lintian --allow-root --fail-on error,warning --suppress-tags initial-upload-closes-no-bugs "${packages[@]}" ||
  complain "lintian complains"

for package in "${packages[@]}"; do dpkg-deb -x "$package" "$work/root"; done
root=$work/root/usr
for page in "$root"/share/man/man*/*; do
  told=$(LC_ALL=C.UTF-8 MANROFFSEQ='' man --warnings -E UTF-8 -l -Tutf8 -Z "$page" 2>&1 >/dev/null)
  [ -z "$told" ] || complain "$page: $told"
done

# The words that bash offers to complete a line with.
offers_of_bash() {
  PATH=$root/bin:$PATH bash -c '
    . /usr/share/bash-completion/bash_completion
    . "$1/share/bash-completion/completions/weightmeshctl"
    COMP_LINE=$2 COMP_POINT=${#2}
    read -ra COMP_WORDS <<<"$2"
    [[ $2 != *" " ]] || COMP_WORDS+=("")
    COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
    _weightmesh "${COMP_WORDS[0]}" "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
    printf "%s\n" "${COMPREPLY[@]}"' - "$root" "$1"
}
offers_of_zsh() {
  PATH=$root/bin:$PATH timeout 30 zsh -f "$here/complete.zsh" "$root/share/zsh/vendor-completions" "$1"
}
shells=(bash)
if command -v zsh >/dev/null; then shells+=(zsh); else echo "Left out: the completion of zsh, which is missing"; fi

# completes LINE WORD...: the completion of LINE offers these words and no others.
completes() {
  local line=$1 shell offered
  shift
  for shell in "${shells[@]}"; do
    offered=$("offers_of_$shell" "$line" | LC_ALL=C sort | tr '\n' ' ')
    [ "$offered" = "$* " ] || complain "$shell completes '$line' with: $offered"
  done
}
completes "weightmeshctl sta" stats status
completes "weightmeshctl --output " json table
completes "weightmeshctl --output json sta" stats status
completes "weightmeshctl stats --s" --segments --sources
completes "weightmeshctl certificates " new
completes "weightmeshctl certificates new --d" --daemon --days --domain
completes "weightmeshd --log-level " debug error info warning
completes "weightmeshd --log-f" --log-file --log-format
[ "$bad" -eq 0 ]
