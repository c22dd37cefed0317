# Read by the other shell scripts and .ci/run, not run by itself:  . scripts/lib/setup.sh
#
# set_up GROUP makes .venv at the top of the checkout, and installs coordq (editable) and a dependency
# group of pyproject.toml. It takes the versions in constraints.txt, so that no new release breaks it.
# Needs Python 3.14 or newer, and prefers that of .python-version; takes uv if it is on PATH, else venv and pip.
# A second call does nothing until one of these files changes. Remove .venv to start over.
#
# CONSTRAINTS names another file of versions; empty, the newest that pyproject.toml allows are taken.

CONSTRAINTS=${CONSTRAINTS-constraints.txt}
preferred=$(cat .python-version) # not 3.15, for which onnxruntime (the extra `semantic`) has no build

say() {
    printf '%s\n' "$*" >&2
}

runs() { # runs PYTHON: does it run, and is it at least 3.14?
    "$1" -c "import sys; sys.exit(sys.version_info < (3, 14))" >/dev/null 2>&1
}

find_python() {
    for name in "${PYTHON:-python$preferred}" python3 python3.15 python; do
        if runs "$name"; then
            printf '%s\n' "$name"
            return
        fi
    done
}

make_venv() { # make_venv PYTHON
    rm -rf .venv
    if command -v uv >/dev/null 2>&1; then
        uv venv --quiet --python "${1:-$preferred}" .venv # without a PYTHON, uv fetches one
    elif [ -z "$1" ]; then
        say "coordq needs Python 3.14 or newer, and there is none on PATH."
        say "Install one (from python.org, or brew install python@$preferred), or install uv,"
        say "or name one: PYTHON=/path/to/python$preferred $0"
        return 1
    elif ! "$1" -c "import ensurepip, venv" >/dev/null 2>&1; then
        say "$("$1" --version) cannot make a virtual environment: ensurepip is missing."
        say "On Debian and Ubuntu: apt install python3-venv. Or install uv."
        return 1
    else
        "$1" -m venv .venv
    fi
}

pip_install() { # pip_install ARGUMENTS
    if [ -n "$CONSTRAINTS" ]; then
        set -- -c "$CONSTRAINTS" "$@"
    fi
    if command -v uv >/dev/null 2>&1; then
        # uv leaves out the bytecode, and tests start thousands of processes
        uv pip install --quiet --compile-bytecode --python .venv/bin/python "$@"
    else
        # setuptools warns every editable install that it is one
        PYTHONWARNINGS=ignore .venv/bin/python -m pip install -q --disable-pip-version-check "$@"
    fi
}

can_install() {
    runs .venv/bin/python || return 1
    command -v uv >/dev/null 2>&1 || .venv/bin/python -m pip --version >/dev/null 2>&1
}

set_up() { # set_up GROUP: demo, docs, test or dev
    wanted="$PWD $(cksum pyproject.toml) $(cat -- "${CONSTRAINTS:-/dev/null}" | cksum)"
    for have in "$1" dev; do # dev has all of the others
        stamp=".venv/.installed-$have"
        if [ -f "$stamp" ] && [ "$(cat "$stamp")" = "$wanted" ] && runs .venv/bin/python; then
            return
        fi
    done
    stamp=".venv/.installed-$1"
    say "Setting up .venv (once, about a minute) ..."
    can_install || make_venv "$(find_python)" || return 1
    if ! pip_install -e . --group "$1"; then
        say "Installing coordq into .venv failed; the lines above say why."
        return 1
    fi
    printf '%s\n' "$wanted" >"$stamp"
}
