#!/usr/bin/env bash
# version.sh [DEBIAN_NUMBER]: print the version of the last commit, for pip or for the package of that Debian.
#
# RELEASE in pmxcfs/__init__.py is the number, say 0.2.0. The release itself is the first commit with the subject
# "Release 0.2.0", so every clone gets the same versions, with or without tags. TIME is the time of the commit:
#
#                        pip              Debian 12
#   before that commit   0.2.0.devTIME    0.2.0~~devTIME+gCOMMIT~deb12
#   that commit          0.2.0            0.2.0~deb12
#   after that commit    0.2.0.postTIME   0.2.0.postTIME+gCOMMIT~deb12
#
# With PMXCFS_MYPYC= (empty), a Debian version has "~~pure" before "~deb12", so the compiled package upgrades it.
# Both labels need two tildes: dpkg sorts "~dev" and "~pure" after "~deb".
set -euo pipefail
cd "$(dirname "$0")/.."

release=$(git show HEAD:pmxcfs/__init__.py | sed -n 's/^RELEASE = "\(.*\)"$/\1/p')
release_commit=$(git log --format='%H %s' --fixed-strings --grep="Release $release" HEAD -- |
    awk -v subject="Release $release" 'substr($0, length($1) + 2) == subject { oldest = $1 } END { print oldest }')
time=$(git log -1 --format=%ct)
head=$(git rev-parse HEAD)

case $release_commit in
"") for_pip=.dev$time for_debian="~~dev$time+g${head:0:7}" ;;
"$head") for_pip='' for_debian='' ;;
*) for_pip=.post$time for_debian=.post$time+g${head:0:7} ;;
esac

if [ $# = 0 ]; then
    echo "$release$for_pip"
else
    [ -n "${PMXCFS_MYPYC-1}" ] || for_debian+='~~pure'
    echo "$release$for_debian~deb$1"
fi
