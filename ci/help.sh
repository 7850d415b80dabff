#!/bin/sh
# help.sh SECTIONS: list the targets of the Makefile's first sections, with the text after their "##".
echo 'pmxcfs: the cluster file system of Proxmox VE in Python, with a lab to try it.'
awk -F ':.*## ' -v wanted="$1" '
/^### / {
    if (++sections > wanted) exit
    printf "\n%s\n", substr($0, 5)
}
/^[a-z0-9-]+:.*## / {
    count = split($2, words, " ")
    line = sprintf("  %-16s", $1)
    for (i = 1; i <= count; i++) {
        if (length(line) + length(words[i]) >= 80) {
            print line
            line = sprintf("%18s", "")
        }
        line = line " " words[i]
    }
    print line
}' "$(dirname "$0")/../Makefile"
