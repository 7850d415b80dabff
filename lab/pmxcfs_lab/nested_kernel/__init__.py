r"""A nested kernel in which the unchanged lab runs, for hosts that grant no privilege.

    host:   launch.sh -> client -> keeper     forwarded ports
                                      |       /
                                      tunnel         one serial line
                                      |       \
    nested:     lab-session <-     server     the lab's own forwarders

`boot.sh` boots the nested kernel, with the host's files as its root. For lab/container/launch.sh,
`starting` and `keeper` take the place of `docker run`, and `client` that of `docker exec`.
`one_command` uses the same parts for `pmxcfs-lab nested`, which needs no checkout.
"""
