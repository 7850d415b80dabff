#!/usr/bin/env bash
# repository.sh DIRECTORY FILE...: create an apt repository with checksums from files that are already built.
# repository.sh --check-key: only check that SIGNING_KEY can sign.
#
# Each Debian package goes into the suite that its version names. Other files are copied to the top of DIRECTORY,
# which must be new or empty. SIGNING_KEY names a secret key of GnuPG; without it nothing is signed.
set -euo pipefail
umask 022  # apt reads the repository as the user _apt
WANT=$(dirname "$0")/../dependencies/apt-install.sh
readonly WANT

fail() { printf 'repository: %s\n' "$*" >&2; exit 1; }

# Sign a test message, and print the fingerprint of the key that did it.
fingerprint_of_key() {
    "$WANT" --packages gpg gpg-agent || exit
    gpg --batch --yes --status-fd 1 --local-user "$SIGNING_KEY" --output /dev/null --detach-sign <<<test |
        awk '$2 == "SIG_CREATED" { print $NF }' ||
        fail "cannot sign with SIGNING_KEY=$SIGNING_KEY: choose a key from \`gpg --list-secret-keys\`"
}

sign() { gpg --batch --local-user "$fingerprint!" --digest-algo SHA512 --armor "$@"; }

suite_of() {
    local version
    version=$(dpkg-deb --field "$1" Version) || exit
    case $version in
    *~deb12) echo bookworm ;;
    *~deb13) echo trixie ;;
    *) fail "$1 is not a package from \`make deb\`: its version $version does not end with ~deb12 or ~deb13" ;;
    esac
}

add_file() {
    local suite name
    [[ $1 == *.deb ]] || { install -m 644 "$1" "$directory"; return; }
    suite=$(suite_of "$1")
    name=$(dpkg-deb --show --showformat='${Package}_${Version}_${Architecture}.deb' "$1")
    install -D -m 644 "$1" "$directory/pool/$suite/$name"
}

write_index() {
    local suite=$1 architectures architecture release
    architectures=$(printf '%s\n' "pool/$suite"/*.deb | sed 's/.*_//; s/\.deb$//' | sort -u | xargs)
    for architecture in $architectures; do
        mkdir -p "dists/$suite/main/binary-$architecture"
        apt-ftparchive --arch "$architecture" packages "pool/$suite" >"dists/$suite/main/binary-$architecture/Packages"
        gzip --keep --no-name "dists/$suite/main/binary-$architecture/Packages"
    done
    local field=-oAPT::FTPArchive::Release
    release=$(apt-ftparchive "$field::Origin=pmxcfs" "$field::Label=pmxcfs" "$field::Suite=$suite" "$field::Codename=$suite" \
        "$field::Components=main" "$field::Architectures=$architectures" release "dists/$suite")
    printf '%s\n' "$release" >"dists/$suite/Release"
    [ -z "$fingerprint" ] || sign --output "dists/$suite/InRelease" --clearsign "dists/$suite/Release"
}

[ "${1:-}" = --check-key ] || [ $# -ge 2 ] || { sed -n '2,6s/^# \{0,1\}//p' "$0" >&2 && exit 2; }
[ ! -t 0 ] || export GPG_TTY=${GPG_TTY:-$(tty)}  # for the passphrase prompt
fingerprint=
[ -z "${SIGNING_KEY:-}" ] || fingerprint=$(fingerprint_of_key)
[ "$1" != --check-key ] || exit 0

directory=$1
shift
[ -z "$(ls -A "$directory" 2>/dev/null)" ] || fail "$directory is not empty: remove it, or choose another directory"
for file; do
    [ -f "$file" ] || fail "there is no file $file"
    [[ $file != *.deb ]] || suite_of "$file" >/dev/null
done
"$WANT" apt-ftparchive apt-utils
mkdir -p "$directory"
for file; do add_file "$file"; done
[ -z "${GNUPGHOME:-}" ] || GNUPGHOME=$(realpath "$GNUPGHOME")
cd "$directory"
shopt -s nullglob
for pool in pool/*; do write_index "${pool#pool/}"; done
[ -z "$fingerprint" ] || gpg --batch --export-options export-minimal --export "$fingerprint" >pmxcfs-keyring.gpg
checksums=$(find . -type f -printf '%P\0' | LC_ALL=C sort -z | xargs -0 sha256sum)
printf '%s\n' "$checksums" >SHA256SUMS
[ -z "$fingerprint" ] || sign --output SHA256SUMS.asc --detach-sign SHA256SUMS
