# The programs of bench/writers.py. Each prints a line for each event, until its input is closed.
#
#   agent PAUSE                                renews a lock and saves a status file, as HA does
#   writer PATH SIZE BLOCK RENAMES IS_LOCKED   saves a file again and again
use strict;
use warnings;
use Sys::Hostname;
use Time::HiRes qw(sleep);

$| = 1;
my $node = hostname();

sub is_stopped {
    vec(my $input = '', fileno(STDIN), 1) = 1;
    return select($input, undef, undef, 0) > 0;
}

sub agent {
    my ($pause) = @_;
    my ($lock, $status) = ("/etc/pve/priv/lock/ha_agent_${node}_lock", "/etc/pve/nodes/$node/lrm_status");
    mkdir $_ for '/etc/pve/nodes', "/etc/pve/nodes/$node", '/etc/pve/priv', '/etc/pve/priv/lock', $lock;
    until (is_stopped()) {
        mkdir '/etc/pve/priv/lock';  # this waits for the kernel's lock on priv
        print utime(0, time(), $lock) ? "done\n" : "renewal: $!\n";
        my $file;
        (open($file, '>', "$status.tmp.$$") && syswrite($file, time()) && close($file) && rename("$status.tmp.$$", $status))
            or print "status: $!\n";
        sleep $pause;
    }
}

sub writer {
    my ($path, $size, $block, $renames, $is_locked) = @_;
    my $round = 0;
    my $save = sub {
        my $content = chr(65 + $round++ % 26) x $size;
        open(my $file, '>', $renames ? "$path.tmp.$$" : $path) or die "open: $!\n";
        for (my $at = 0; $at < $size; $at += $block) {
            syswrite($file, $content, $block, $at) or die "write: $!\n";
            print "done\n";
            return if is_stopped();
        }
        close $file;
        !$renames or rename("$path.tmp.$$", $path) or die "rename: $!\n";
    };
    require PVE::Cluster if $is_locked;
    print "done\n";
    sysread(STDIN, my $signal_to_begin, 1);
    until (is_stopped()) {
        $is_locked ? PVE::Cluster::cfs_lock_domain("$node-$$", undef, $save) : eval { $save->() };
        if ($@) { print $@; sleep 1 }
    }
}

shift eq 'agent' ? agent(@ARGV) : writer(@ARGV);
