# Compiles Linux in this folder, which has the unpacked source package. Leaves the kernel in the file `vmlinuz`.
# Arguments: the options that are on.
printf 'CONFIG_%s=y\n' "$@" >wanted
mkdir linux
tar --extract --strip-components=1 --directory=linux --file usr/src/linux-source-*.tar.xz
cd linux

make --silent KCONFIG_ALLCONFIG=../wanted allnoconfig
# Kconfig silently drops an option whose dependency is off.
if grep --invert-match --line-regexp --fixed-strings --file=.config ../wanted >&2; then
    echo "Linux has not accepted these options" >&2
    exit 1
fi

make --silent --jobs="$(nproc)" KBUILD_BUILD_USER=blixard KBUILD_BUILD_HOST=lean bzImage
mv arch/x86/boot/bzImage ../vmlinuz
