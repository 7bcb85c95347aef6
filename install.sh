#!/bin/sh
# Installs or upgrades Skerry from the files of a release: docs/install.md.
set -eu

# In a release: the publisher's OpenPGP key in base64, or `unsigned`. Empty in the source repository.
RELEASE_KEY=

usage() {
    cat <<'END'
Usage: sh install.sh --from LOCATION [--key FILE] [--control] [TOKEN [JOIN OPTIONS]]

Installs or upgrades the edge: the Debian package where there is apt-get, and otherwise the archive.
Nothing is installed unless it has the publisher's signature.

  --from LOCATION  URL or directory with the files of a release
  --key FILE       The publisher's key, skerry.gpg. Default: the key in a release's copy of this script
  --unsigned       Verify checksums only, for a release without a signature
  --control        Install and start a control plane instead
  TOKEN            Join a cluster and start the edge. `control-plane nodes invite` prints a token
  JOIN OPTIONS     Options of `edge-node join`, such as --id NAME or --dns :53
END
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# Copies a file of the release to the temporary directory.
fetch() {
    case $from in
    https://*) curl -fsSL --proto =https --connect-timeout 20 --speed-time 60 -o "$work/$1" "$from/$1" ;;
    http://*) curl -fsSL --connect-timeout 20 --speed-time 60 -o "$work/$1" "$from/$1" ;;
    *) cp -- "${from#file://}/$1" "$work/$1" ;;
    esac || fail "cannot get $from/$1: --from must be the URL or directory with the files of a release"
}

# Checks that SHA256SUMS is signed by the key in a file.
verify_signature() {
    (fetch SHA256SUMS.asc) 2>/dev/null || fail "cannot get the signature $from/SHA256SUMS.asc, so nothing was installed"
    if command -v gpgv >/dev/null; then
        # An empty home directory, so that gpgv trusts no other key.
        gpgv --homedir "$work" --keyring "$1" "$work/SHA256SUMS.asc" "$work/SHA256SUMS" 2>"$work/verification" && return
    elif command -v sqv >/dev/null; then # Debian 13 has this instead
        sqv --keyring "$1" --signature-file "$work/SHA256SUMS.asc" "$work/SHA256SUMS" >"$work/verification" 2>&1 && return
    else
        fail "cannot verify the signature, because gpgv is missing: install gpgv or gnupg"
    fi
    cat "$work/verification" >&2
    fail "$from/SHA256SUMS is not signed by the publisher's key, so nothing was installed: check the location and the key"
}

fetch_checksums() {
    fetch SHA256SUMS
    if [ -n "$key_file" ]; then
        cp -- "$key_file" "$work/key.gpg" || fail "cannot read the key $key_file"
    elif [ "$RELEASE_KEY" = unsigned ]; then
        echo "install.sh: warning: verifying checksums only, not a signature" >&2
        return
    elif [ -n "$RELEASE_KEY" ]; then
        echo "$RELEASE_KEY" | base64 -d >"$work/key.gpg"
    else
        fail "this copy of install.sh has no key: use the release's own copy, or --key FILE, or --unsigned"
    fi
    verify_signature "$work/key.gpg"
}

# Fetches and verifies the one file in SHA256SUMS whose name matches a pattern, and sets $file to its path.
fetch_verified() {
    line=$(grep -E "^[0-9a-f]{64}  $1\$" "$work/SHA256SUMS") || fail "$from has no $package for $arch"
    [ "$(echo "$line" | wc -l)" -eq 1 ] || fail "$from/SHA256SUMS lists several versions: give each release its own location"
    file=${line##* }
    fetch "$file"
    (cd "$work" && echo "$line" | sha256sum -c >/dev/null 2>&1) ||
        fail "$from/$file does not match its checksum, so nothing was installed: get the release again"
    file=$work/$file
}

install_package() {
    fetch_verified "${package}_[0-9a-z.~+]+_$arch\.deb"
    chmod -R a+rX "$work" # apt reads it as another user
    DEBIAN_FRONTEND=noninteractive apt-get install -qy -o DPkg::Lock::Timeout=120 "$file" </dev/null
    bin=/usr/bin
}

install_archive() {
    fetch_verified "$package-[0-9a-z.~+]+-linux-$arch\.tar\.gz"
    tar -xzf "$file" -C "$work"
    tree=${file%.tar.gz}
    bin=/usr/local/bin
    # Rename the program into place, so that one which cannot run here never replaces one that can.
    install -D "$tree/bin/$program" "$bin/$program.new"
    if ! "$bin/$program.new" --version; then
        rm "$bin/$program.new"
        fail "$program does not run on this system: it needs glibc 2.34 or newer"
    fi
    mv "$bin/$program.new" "$bin/$program"
    for directory in lib share; do cp -R "$tree/$directory" /usr/local/; done
    sh "$tree/setup"
}

start() {
    systemctl enable --now "$program" || fail "$program did not start: see \`journalctl -u $program\`"
    echo "$program is running"
}

main() {
    from='' key_file='' package=skerry-edge program=edge-node
    while [ $# -gt 0 ]; do
        case $1 in
        --from) [ $# -gt 1 ] || fail "--from needs a URL or directory"; from=${2%/}; shift ;;
        --key) [ -n "${2:-}" ] || fail "--key needs a file"; key_file=$2; shift ;;
        --unsigned) RELEASE_KEY=unsigned ;;
        --control) package=skerry-control program=control-plane ;;
        -h | --help) usage; return ;;
        -*) fail "unknown option $1: options of \`edge-node join\` go after the token; see --help" ;;
        *) break ;;
        esac
        shift
    done
    [ -n "$from" ] || fail "--from is missing: give the URL or directory with the files of a release"
    [ "$program" = edge-node ] || [ $# -eq 0 ] || fail "a token is for edges: run this once with --control, and once with the token"
    [ "$(id -u)" = 0 ] || fail "run this as root"
    case $(uname -sm) in
    'Linux x86_64') arch=amd64 ;;
    'Linux aarch64') arch=arm64 ;;
    *) fail "there is no release for $(uname -sm): build from source" ;;
    esac
    if [ "$program" = control-plane ] || [ $# -gt 0 ]; then
        [ -d /run/systemd/system ] || fail "cannot start $program, because systemd is not running: use the container image"
    fi

    umask 022
    work=$(mktemp -d)
    trap 'rm -rf -- "$work"' EXIT
    fetch_checksums
    if command -v apt-get >/dev/null; then install_package; else install_archive; fi

    if [ "$program" = control-plane ]; then
        config=/etc/cdn/control-plane.toml
        # The packages of 0.2.0 do not create this file.
        [ -e $config ] || printf '[node]\ndata_dir = "/var/lib/control-plane"\n\n[api]\npublic_read = false\n' >$config
        start
    elif [ $# -gt 0 ]; then
        "$bin/edge-node" join "$@" --no-start
        # A running edge reads the new secret.
        if systemctl is-active --quiet edge-node; then systemctl reload edge-node; fi
        start
    elif [ ! -e /etc/cdn/edge.toml ]; then
        echo "Next: write /etc/cdn/edge.toml and run \`systemctl enable --now edge-node\`, or run this again with a token."
    fi
}

# The last line, so that a partial download does nothing.
main "$@"
