#!/bin/sh
# Installs or upgrades DSD for this user, on Linux or macOS. docs/INSTALL.md has the details.
set -eu
usage="usage: sh install.sh [--torch | --no-torch] [--yes] [CHECKOUT | GIT_URL]"
root="$HOME/.local/lib/dsd" bin="$HOME/.local/bin"
venv="$root/env" previous="$root/previous" work="$root/work"
commands="dsd dsd-node dsd-client"

fail() { printf 'error: %s\n' "$1" >&2; exit 1; }

# run WHAT COMMAND...: if the command fails, its first and last lines (the step and the cause) become one line.
run() {
    what=$1; shift
    output=$("$@" 2>&1 </dev/null) && return
    cause=$(printf '%s\n' "$output" | awk 'NF && !/^ *(hint|warning):/ { sub(/^[^A-Za-z]*(error: )?/, "")
        if (first) last = " ... " $0; else first = $0 } END { print first last }')
    fail "cannot $what: $cause"
}

# Puts the previous install back, also the one that a power cut left aside.
restore() {
    if [ -d "$previous" ]; then rm -rf "$venv"; mv "$previous" "$venv"; fi
    rm -rf "$work"
}

# require_macos MAJOR MINOR WHAT: on an older macOS, uv would only blame some package for lacking a wheel.
require_macos() {
    version=$(sw_vers -productVersion)
    echo "$version" | awk -F. -v major="$1" -v minor="$2" '{ exit !($1 > major || ($1 == major && $2 >= minor)) }' ||
        fail "$3 needs macOS $1.$2 or newer, and this Mac has $version; update macOS"
}

install_uv() {
    script=$(if command -v curl >/dev/null; then curl -fsSL "$1"; else wget -O- "$1"; fi) &&
        printf '%s\n' "$script" | UV_INSTALL_DIR="$bin" UV_NO_MODIFY_PATH=1 sh
}

source=$(dirname -- "$0") torch="" yes=""
for argument do
    case $argument in
        --torch) torch=yes ;;
        --no-torch) torch=no ;;
        --yes) yes=--yes ;;
        -h | --help) echo "$usage"; exit ;;
        -*) fail "unknown option $argument; $usage" ;;
        *) source=$argument ;;
    esac
done
system=$(uname -s)
case $system in
    Linux) ;;
    Darwin) require_macos 13 3 DSD
        [ -n "${UV_PYTHON:-}" ] || export UV_MANAGED_PYTHON=1 ;; # Upgrades of Homebrew's Python break its environments.
    *) fail "install.sh does not support $system; on Windows, run install.ps1" ;;
esac
for name in $commands; do
    if [ -e "$bin/$name" ] && ! grep -q "from dsd_" "$bin/$name"; then fail "$bin/$name is another program; rename it first"; fi
done
if other=$(cat "$work/pid" 2>/dev/null) && ps -p "$other" -o args= 2>/dev/null | grep -q 'sh'; then
    fail "another installer is running as process $other; wait for it"
fi
restore

# A running node imports modules and starts workers later on, so its files must not change.
running=$("$venv/bin/python" -I -c '
import os, psutil, sys
print(*(p.pid for p in psutil.process_iter(["cmdline"])
        if p.pid != os.getpid() and (p.info["cmdline"] or [""])[0].startswith(sys.prefix + os.sep)))' 2>/dev/null) || true
[ -z "$running" ] || fail "DSD is running (process $running); stop it (dsd down), then run the installer again"
if [ -z "$torch" ] && [ -e "$venv/bin/torchrun" ]; then torch=yes; fi
if [ "$system" = Darwin ] && [ "$torch" = yes ]; then require_macos 14 0 "PyTorch, which --no-torch leaves out,"; fi

trap restore EXIT
trap 'exit 130' HUP INT TERM
run "write to $root" mkdir -p "$work/source" "$bin"
run "write to $root" sh -c "echo $$ | cat >\"\$0\"" "$work/pid"
user_path=$PATH
export PATH="$PATH:$bin" UV_CACHE_DIR="${UV_CACHE_DIR:-$work/cache}" UV_PYTHON_INSTALL_DIR="$root/python" UV_NO_WRAP=1
command -v uv >/dev/null || { echo "Installing uv into $bin ..."; run "install uv" install_uv https://astral.sh/uv/install.sh; }
# The build runs on a copy, since setuptools would leave files in the checkout and package deleted ones again.
if [ -f "$source/constraints.txt" ]; then
    (cd "$source" && run "copy $source" cp -R pyproject.toml constraints.txt README.md LICENSE dsd_* "$work/source") || exit
elif [ -d "$source" ] && [ ! -e "$source/HEAD" ]; then
    fail "$source is not a checkout of DSD; $usage"
else
    run "clone the repository" git clone --quiet --depth 1 -- "${source#git+}" "$work/source"
fi

started_in=$PWD
cd "$work/source"
if [ "$torch" = yes ]; then
    echo "Installing DSD with llama.cpp and PyTorch, which takes several GB for a GPU ..."
    set -- --torch-backend "${UV_TORCH_BACKEND:-auto}"
else
    echo "Installing DSD with llama.cpp ..."
    run "write to $root" sh -c 'printf "%s; sys_platform == \"none\"\n" torch transformers | cat >without-torch.txt'
    set -- --overrides without-torch.txt
fi
# An environment cannot be moved, so the new one is built in place while the previous one waits aside.
if [ -d "$venv" ]; then run "move $venv" mv "$venv" "$previous"; else run "write to $root" mkdir "$previous"; fi
run "set up Python" uv venv --quiet --no-project --python "${UV_PYTHON:->=3.11,<3.14}" "$venv"
if [ "$system" = Darwin ] && [ "$("$venv/bin/python" -I -c 'import platform; print(platform.machine())')" = x86_64 ]; then
    fail "DSD needs Apple silicon, but this Python is for Intel; on such a Mac, use a terminal, uv and Python without Rosetta"
fi
run "install DSD" uv pip install --quiet --python "$venv/bin/python" --only-binary :all: --no-binary dsd \
    --constraints constraints.txt "$@" '.[gguf,upnp]'
run "start the new version" "$venv/bin/python" -I -c 'import dsd_client.swarm.client, dsd_node.node'
# This is where dsd upgrade finds the source. Releases up to 0.5.0 have neither.
(cd "$started_in" && "$venv/bin/python" -I -m dsd_launcher.upgrade.source "$source" "$work/source") >/dev/null 2>&1 || true
for name in $commands; do run "link $bin/$name" ln -sf "$venv/bin/$name" "$bin/$name"; done
cd "$root"
mv "$previous" "$work/previous"
restore

"$bin/dsd-node" setup $yes || echo "DSD is installed and runs on the CPU. To try the GPU again, run: dsd setup"
case :$user_path: in
    *:"$bin":*) echo "Installed. Next: dsd up smollm2" ;;
    *) PATH=$user_path UV_TOOL_BIN_DIR=$bin "$(command -v uv)" tool update-shell >/dev/null 2>&1 || echo "Add $bin to PATH."
       echo "Installed. Next, in a new terminal: dsd up smollm2" ;;
esac
