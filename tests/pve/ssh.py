"""Scripts that let node1 log in to node2, as Proxmox VE does. Run them in /etc/pve."""

CLIENT = """
ssh-keygen -q -t ed25519 -N '' -f /run/key; cp /run/key.pub priv/authorized_keys
printf 'IdentityFile /run/key\\nIdentitiesOnly yes\\n' >/etc/ssh/ssh_config.d/test.conf
"""
SERVER = """
id sshd || useradd --system sshd
mkdir -p /run/sshd; ssh-keygen -q -t ed25519 -N '' -f /run/key
echo "node2 $(cat /run/key.pub)" >nodes/node2/ssh_known_hosts
{sshd} -f /dev/null -h /run/key -o AuthorizedKeysFile=/etc/pve/priv/authorized_keys \
    -o StrictModes=no -o PidFile=/run/sshd.pid -o "SetEnv PERL5LIB=$PERL5LIB" -o UsePAM=yes
"""
