#!/bin/sh
# check_arm64.sh UV: runs a node on conda-forge's Python for arm64 with the locked wheels, under qemu-user, and lets it
# share blobs with the node of .venv. `make check-arm64` runs it.
set -eu
cd "$(dirname "$0")/.."

for program in micromamba mmdebstrap qemu-aarch64-static; do
    command -v $program >/dev/null || { echo "$0: install micromamba, mmdebstrap and qemu-user-static" >&2 && exit 1; }
done

folder=$PWD/build/arm64
if [ ! -d "$folder/root" ]; then
    mkdir -p "$folder"
    # Only unpacks the packages, so nothing is emulated yet.
    mmdebstrap --quiet --variant extract --architectures arm64 --include libstdc++6 bookworm "$folder/root.tar"
    mkdir -p "$folder/unpacked"
    tar --extract --file "$folder/root.tar" --directory "$folder/unpacked" --exclude ./dev
    MAMBA_ROOT_PREFIX=$folder/conda micromamba create --yes --quiet --no-pyc --platform linux-aarch64 --prefix "$folder/python" \
        --override-channels --channel conda-forge "python=$(cat .python-version)"
    mv "$folder/unpacked" "$folder/root"
    rm "$folder/root.tar"
fi
"$1" pip sync --quiet --python .venv/bin/python --python-platform aarch64-manylinux_2_36 \
    --require-hashes --only-binary :all: --target "$folder/packages" requirements/run.txt

cat >"$folder/peerd" <<END
#!/bin/sh
PYTHONPATH='$PWD:$folder/packages' exec qemu-aarch64-static -L '$folder/root' '$folder/python/bin/python3' -S \\
    -c 'import peerd, platform; assert platform.machine() == "aarch64"; peerd.main()' "\$@"
END
chmod +x "$folder/peerd"
# On a busy machine, the emulated node can be too slow for the other node's time-outs.
ATTEMPTS=10 scripts/check_sharing.sh .venv/bin/peerd "$folder/peerd"
