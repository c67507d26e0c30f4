#!/usr/bin/env bash
# Builds the standard library of a target and adds it to the active toolchain, which needs `rust-src`. `tests/checks/cross.sh` calls
# this where rustup has no such target.
#
#   tests/checks/cross/build-std.sh x86_64-pc-windows-gnu
#   tests/checks/cross/build-std.sh x86_64-unknown-linux-musl
set -euo pipefail
target=$1
rustlib="$(rustc --print sysroot)/lib/rustlib"
lib="$rustlib/$target/lib"
src="$rustlib/src/rust"
[ ! -e "$rustlib/$target/complete" ] || exit 0

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
cd "$work"
rm -rf "$lib"
mkdir -p "$lib/self-contained"
cargo init --quiet --lib --vcs none --name empty
export RUSTC_BOOTSTRAP=1 CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_TARGET_DIR=target
cargo build --quiet -Zbuild-std=std,panic_unwind,test --target "$target"
cp "target/$target/debug/build/"*/*/out/*.{rlib,rmeta} "$lib"
rm "$lib"/libempty*

# Cargo does not build the start-up files or the unwinder.
case $target in
    *-windows-gnu)
        for file in rsbegin rsend; do
            rustc --target "$target" --emit=obj -O -o "$lib/$file.o" "$src/library/rtstartup/$file.rs"
        done
        ;;
    *-musl)
        cp /usr/lib/x86_64-linux-musl/{*.o,libc.a} "$lib/self-contained"
        for file in crtbegin.o crtbeginS.o crtend.o crtendS.o; do
            cp "$(gcc -print-file-name="$file")" "$lib/self-contained"
        done
        unwind="$src/src/llvm-project/libunwind"
        flags=(-c -O1 -fPIC -fno-exceptions -funwind-tables -DNDEBUG -D_LIBUNWIND_IS_NATIVE_ONLY "-I$unwind/include")
        musl-gcc "${flags[@]}" "$unwind"/src/UnwindLevel1*.c "$unwind"/src/UnwindRegisters*.S
        musl-gcc "${flags[@]}" -fno-rtti -nostdinc++ "$unwind/src/libunwind.cpp"
        ar rcs "$lib/self-contained/libunwind.a" ./*.o
        ;;
esac
touch "$rustlib/$target/complete"
