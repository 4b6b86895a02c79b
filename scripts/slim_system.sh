#!/bin/sh
# slim_system.sh ROOT: copies what peerd's image needs of this Debian system, and of its Python in /usr/local, into the
# new folder ROOT.
#
# A new node unpacks the image before its first pod can start, and that takes time for each byte and each file. So the image has only the
# packages and programs named here, and the libraries that they load. dpkg's list in ROOT names the packages of all these, for scanners.
#
# shellcheck disable=SC2046,SC2086 # Lists are split into words.
set -eu
root=$1

# Python's compiled packages load libstdc++.
packages="base-files bash ca-certificates dash libstdc++6 netbase serf tzdata"
# For peerd, the chart and docker-compose.yml, and then for operators.
programs="setpriv chmod chown cp find hostname sleep
    base64 basename cat cut date df dirname du echo env false grep head id ln ls mkdir mktemp mv readlink rm sed sha256sum sort stat
    tail tar tee test timeout touch tr true uname wc xargs"
# Left out of the packages: documents, CAs as single files, legacy encodings and vector mathematics.
unneeded='^/usr/share/(bash-completion|ca-certificates|doc|info|lintian|locale|man)/|/gconv/|/libmvec'
# Left out of Python: what builds or installs packages, and its documents, terminals, windows, databases, profilers and tests.
unneeded="$unneeded|^/usr/local/(include|lib/pkgconfig|share/man|bin/(idle|pip|pydoc))|python3?[.0-9]*-config$|/__pycache__"
unneeded="$unneeded|/python3[.0-9]+/(config-|ensurepip|idlelib|profiling|pydoc_data|site-packages/|test|tkinter|turtle)"
unneeded="$unneeded|/lib-dynload/(_curses|readline|_remote_debugging|_tkinter|_g?dbm|_sqlite3|_ctypes_test|_test|_?xx)"

# These functions are filters. Before Debian 13, dpkg knows some files by their paths without /usr.
existing() { while read -r path; do [ ! -e "$path" ] || echo "$path"; done; }
files() { xargs dpkg-query --listfiles | grep '^/' | sed -E 's,^/(bin|sbin|lib|lib64)/,/usr/\1/,' | grep -vE "$unneeded" | existing; }
libraries() { grep -E '/s?bin/|\.so' | xargs ldd 2>/dev/null | sed -n 's,.* => \(/[^ ]*\) .*,\1,p'; }
owners() { xargs realpath | sort -u | sed 's,^/usr,*,' | xargs dpkg-query --search | grep -v '^diversion ' | cut -d: -f1; }

programs=$(printf '/usr/bin/%s\n' $programs)
python=$(find /usr/local | grep -vE "$unneeded")
loaded=$({ echo "$packages" | files && echo "$programs" && echo "$python"; } | libraries | grep -v '^/usr/local/')
packages="$packages $(echo "$loaded" | owners)"
listed=$(printf '%s\n' $packages $(echo "$programs" | owners) | sort -u)

mkdir "$root"
{
    echo "$packages" | files
    echo "$programs"
    echo "$python"
    printf '%s\n' /bin /sbin /lib /lib64 /var/lib/peerd /etc/ssl/certs/ca-certificates.crt | existing
    # Licences. The folders of some packages are links to those of others.
    find $(printf '/usr/share/doc/%s\n' $listed | existing) -maxdepth 0 -type l
    realpath $(printf '/usr/share/doc/%s/copyright\n' $listed | existing)
    # With what the base image has added. The container runtime provides the last three files.
    find /etc /usr/lib/ssl ! -path '/etc/ssl/certs/*' ! -path /etc/hostname ! -path /etc/hosts ! -path /etc/resolv.conf
} | sed 's,^/,,' | LC_ALL=C sort -u | tar --create --directory / --no-recursion --files-from - | tar --extract --directory "$root"
dpkg-query --status $listed >"$root/var/lib/dpkg/status"

# Python needs only the compiled form of its library.
python3 -m compileall -q -b -s "$root" -p / "$root"/usr/local/lib/python3.*
find "$root"/usr/local/lib/python3.* -name '*.py' -delete
