#!/usr/bin/env bash
# Builds the program with profile-guided optimisation, as the packages have it, and prints its path. See docs/operate/install.md.
# It compiles an instrumented program, runs train.sh with it, and compiles again with the resulting profile.
# With --or-tuned, a missing tool gives a warning and the program of `make build`, instead of an error.
set -euo pipefail
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
cd "$here/../../.."

rustc_field() { # NAME
    rustc --version --verbose | sed -n "s/^$1: //p"
}

host=$(rustc_field host)
llvm=$(rustc_field 'LLVM version' | cut -d . -f 1)
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/understudy/llvm-tools-$llvm

# Prints the path of an llvm-profdata that has rustc's major version of LLVM, and so reads its profiles.
find_profdata() {
    local program
    for program in "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" llvm-profdata{,-"$llvm"} "$prefix/bin/llvm-profdata"; do
        if [[ $("$program" --version 2>/dev/null) == *"LLVM version $llvm."* ]]; then
            echo "$program"
            return
        fi
    done
    return 1
}

if ! find_profdata >/dev/null && command -v micromamba >/dev/null; then
    echo "pgo: installing llvm-tools from conda-forge into $prefix" >&2
    rm -rf "$prefix"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "llvm-tools=$llvm" >&2 ||
        echo "pgo: micromamba could not install llvm-tools $llvm" >&2
fi
if ! profdata=$(find_profdata) || ! command -v curl >/dev/null; then
    echo "pgo: this needs curl, and llvm-profdata of LLVM $llvm. For that, run 'rustup component add llvm-tools', or install micromamba" >&2
    [[ ${1:-} == --or-tuned ]] || exit 2
    echo "pgo: warning: building without profile-guided optimisation" >&2
    cargo build --release --locked --package understudy-node >&2
    install -D "$target/release/understudy" "$target/pgo/understudy"
    echo "$target/pgo/understudy"
    exit
fi

# With --target, the flags do not apply to build scripts and macros.
build() { # FLAG...
    local IFS=$'\x1f'
    CARGO_ENCODED_RUSTFLAGS="$*" cargo build --release --locked --package understudy-node --bin understudy --target "$host" >&2
}

built=$target/$host/release/understudy
work=$target/pgo
rm -rf "$work"
mkdir -p "$work/profiles"
build -Cprofile-generate --cfg=profile_generate
cp "$built" "$work/instrumented"
LLVM_PROFILE_FILE=$work/profiles/%m.profraw bash "$here/train.sh" "$work/instrumented" "$work/training" >&2
"$profdata" merge --output "$work/understudy.profdata" "$work"/profiles/*.profraw
build "-Cprofile-use=$work/understudy.profdata"
cp "$built" "$work/understudy"
echo "$work/understudy"
