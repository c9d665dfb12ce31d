#!/usr/bin/env bash
# Lints the repository's Python, shell and JavaScript files, and checks the types of Python that is not a test.
#
# The files in scripts/lint/exempt.txt predate these checks. That list may only shrink, or follow a file that moves.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly EXEMPT=scripts/lint/exempt.txt
failed=()

# language FILE: prints the language of a file by its extension or, if it has none, by its first line.
language() {
    local first=
    [[ ${1##*/} == *.* ]] || IFS= read -r -n 200 first <"$1" || true
    case "$1:$first" in
        *.py: | *.pyi: | *:'#!'*python*) echo python ;;
        *.sh: | *.bash: | *:'#!'*sh | *:'#!'*'sh '*) echo shell ;;
        *.js: | *.mjs: | *.cjs: | *:'#!'*node*) echo javascript ;;
    esac
}

# lint TOOL ARGUMENT...: runs a pinned tool, and records its failure.
lint() {
    local program
    program=$(scripts/tool.sh "$1")
    "$program" "${@:2}" || failed+=("$1")
}

# check_types FILE...: the client is built first, because its modules and its users import generated code.
check_types() {
    local python file
    python=$(scripts/tool.sh python)
    site=$(mktemp -d)
    trap 'rm -rf "$site"' EXIT
    "$python" -m pip install --quiet --disable-pip-version-check --no-index --no-deps --no-build-isolation \
        --target "$site" client/python
    # One at a time, because scripts in different directories may have the same name.
    for file in "$@"; do
        MYPYPATH=$site "$python" -m mypy --config-file client/python/pyproject.toml --follow-imports silent \
            --cache-dir "$site/.cache" --no-error-summary "${file/#client\/python\/flotilla\//$site/flotilla/}" ||
            failed+=("mypy on $file")
    done
}

declare -A is_exempt
while IFS= read -r file; do
    [ -f "$file" ] || { echo "lint: $file no longer exists: remove it from $EXEMPT, or name its new path" >&2 && exit 1; }
    is_exempt[$file]=1
done <"$EXEMPT"

python=() typed=() shell=() javascript=()
# Outside a git repository this fails, instead of finding nothing to check.
files=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard)
while IFS= read -r file; do
    [[ -f $file && -z ${is_exempt[$file]-} && $file != *.rs ]] || continue
    case $(language "$file") in
        python)
            python+=("$file")
            [[ /$file =~ /(tests/|test[-_][^/]*$) ]] || typed+=("$file")
            ;;
        shell) shell+=("$file") ;;
        javascript) javascript+=("$file") ;;
    esac
done <<<"$files"

[ ${#python[@]} = 0 ] || lint ruff check --quiet --no-cache --config scripts/lint/ruff.toml "${python[@]}"
[ ${#typed[@]} = 0 ] || check_types "${typed[@]}"
[ ${#shell[@]} = 0 ] || lint shellcheck "${shell[@]}"
[ ${#javascript[@]} = 0 ] || lint eslint --max-warnings 0 --config scripts/lint/eslint.config.cjs "${javascript[@]}"

[ ${#failed[@]} = 0 ] || { printf 'lint: %s failed\n' "${failed[@]}" >&2 && exit 1; }
