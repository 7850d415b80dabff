# Times what Proxmox's services ask of pmxcfs, through the real PVE::Cluster. It runs on a node with guests.
#
#     proxmox_calls.pl [CALL...]    default: all except 'create a guest'
#
# Prints a line for each kind of call: its median and mean in microseconds, and its name.
use strict;
use warnings;

# Proxmox depends on it. Without it, JSON falls back to a parser in Perl, which would dominate the times.
use JSON::XS ();
use List::Util qw(sum);
use POSIX ();
use Time::HiRes qw(time sleep);

use PVE::Cluster qw(cfs_read_file cfs_write_file cfs_lock_file cfs_register_file);
use PVE::Tools qw(file_set_contents);

my $node = (POSIX::uname)[1];
cfs_register_file($_, sub { $_[1] // '' }, sub { $_[1] }) for '/qemu-server/', 'user.cfg';
PVE::Cluster::cfs_update(1);
my $ids = PVE::Cluster::get_vmlist()->{ids};
my @guests = sort grep { $ids->{$_}{node} eq $node } keys %$ids;
my $guest = "nodes/$node/qemu-server/$guests[0].conf";
my $lock = "/etc/pve/priv/lock/ha_agent_${node}_lock";
file_set_contents('/etc/pve/priv/token.cfg', "a\@pve!t 1234\n");
mkdir $lock;

sub measure {
    my ($name, $count, $pause_s, $call) = @_;
    return if @ARGV && !grep { $_ eq $name } @ARGV;
    my @times_s;
    for my $number (1 .. $count) {
        # On a live cluster, something has always changed since the last call.
        PVE::Cluster::broadcast_tasklist([{ upid => "task$number" }]);
        sleep $pause_s;
        my $began_s = time;
        $call->();
        push @times_s, time - $began_s;
    }
    printf "%d %d %s\n", 1e6 * (sort { $a <=> $b } @times_s)[$count / 2], 1e6 * sum(@times_s) / $count, $name;
}

measure 'an API request', 25, .06, sub {
    PVE::Cluster::cfs_update(1);
    PVE::Cluster::verify_token('a@pve!t', '1234') or die 'the token was refused';
    PVE::Cluster::check_cfs_quorum();
};
measure 'change a guest', 25, .1, sub {
    PVE::Cluster::cfs_update(1);
    cfs_write_file($guest, cfs_read_file($guest) . "#\n");
    PVE::Cluster::log_msg('info', 'root@pam', 'update');
};
if (@ARGV) {
    my @created;
    measure 'create a guest', 25, .1, sub {
        PVE::Cluster::cfs_update(1);
        my $vmid = 900_000 + @created;
        PVE::Cluster::check_vmid_unused($vmid);
        push @created, "nodes/$node/qemu-server/$vmid.conf";
        cfs_write_file($created[-1], "lock: create\n");
    };
    unlink "/etc/pve/$_" for @created;
}
measure 'a change under cfs_lock', 25, .1, sub {
    cfs_lock_file('user.cfg', 10, sub { cfs_write_file('user.cfg', cfs_read_file('user.cfg') . "#\n") });
    die $@ if $@;
};
measure 'a round of HA', 25, .1, sub {
    PVE::Cluster::cfs_update(1);
    utime(0, int time, $lock) or die "$lock: $!";
    file_set_contents("/etc/pve/nodes/$node/lrm_status", 'x' x 200);
};
measure 'publish ' . @guests . ' samples', 5, 1.1, sub {
    my $sample = '864:web:running:0:' . int(time) . ':1234567' x 17;
    PVE::Cluster::broadcast_rrd("pve-vm-9.0/$_", $sample) for @guests;
};
measure 'read ' . @guests . ' guests', 9, .3, sub {
    PVE::Cluster::get_config("nodes/$node/qemu-server/$_.conf") or die "guest $_ is missing" for @guests;
};
measure 'list resources', 15, .1, sub {
    PVE::Cluster::cfs_update(1);
    PVE::IPCC::ipcc_send_rec(10) // die 'there are no samples';
    PVE::Cluster::get_guest_config_properties(['lock', 'tags']);
};
measure 'a new process connects', 15, .06, sub {
    my $pid = fork // die "fork: $!";
    if (!$pid) {
        PVE::Cluster::cfs_update(1);
        POSIX::_exit(0);
    }
    waitpid $pid, 0;
    die 'the child has failed' if $?;
};
