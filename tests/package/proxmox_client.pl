# Uses Proxmox's own modules: write | publish RELEASE VMID FIRST_MINUTE LAST_MINUTE | graphs RELEASE VMID
use strict;
use warnings;

use PVE::Cluster;
use PVE::RRD;
use PVE::Tools;

my ($action, $release, $vmid, $first, $last) = @ARGV;
$| = 1;

if ($action eq 'write') {    # prints the name of each file that was acknowledged
    for (my $count = 1; !-e '/run/enough'; $count++) {
        my $name = PVE::INotify::nodename() . "-$count";
        print "$name\n" if eval { PVE::Tools::file_set_contents("/etc/pve/written/$name", "$name\n"); 1 };
        select(undef, undef, undef, 0.2);
    }
} elsif ($action eq 'publish') {    # a sample for each minute, counted back from now
    my @kinds = $release == 8
        ? (['pve2-node', 2, 12], ['pve2.3-vm', 4, 10], ['pve2-storage/n', 0, 2])
        : (['pve-node-9.0', 2, 19], ['pve-vm-9.0', 4, 17], ['pve-storage-9.0/n', 0, 2]);
    for my $minute (reverse $last .. $first) {
        for (@kinds) {
            my ($key, $live, $columns) = @$_;
            PVE::Cluster::broadcast_rrd("$key/$vmid", '1:' x $live . (time - 60 * $minute) . ":$first" x $columns);
        }
    }
} else {    # the values that each of the three graphs of the last hour shows for at least three minutes
    for my $kind (qw(node vm storage)) {
        my $folder = ($release == 8 ? "pve2-$kind" : "pve-$kind-9.0") . ($kind eq 'storage' ? '/n' : '');
        my %minutes;
        $minutes{ $_->{cpu} // $_->{used} // 0 }++ for @{ PVE::RRD::create_rrd_data("$folder/$vmid", 'hour') };
        print join(' ', sort { $b <=> $a } grep { $_ && $minutes{$_} >= 3 } keys %minutes), "\n";
    }
}
