# What Proxmox's own modules do to /etc/pve, by name: perl calls.pl NAME ARGUMENT...
use strict;
use warnings;

use PVE::Cluster;
use PVE::INotify;

$| = 1;
my $node = PVE::INotify::nodename();

my %guest_class = (qemu => 'PVE::QemuConfig', lxc => 'PVE::LXC::Config');

sub guest_class {
    my ($kind) = @_;
    my $class = $guest_class{$kind};
    eval "require $class" or die $@;
    return $class;
}

sub ha {
    require PVE::HA::Env;
    require PVE::HA::Env::PVE2;
    return PVE::HA::Env->new('PVE::HA::Env::PVE2', $node);
}

my %calls = (
    # A holder that is killed leaves its lock behind.
    'die-with-lock' => sub {
        my ($name) = @_;
        PVE::Cluster::cfs_lock_domain($name, 10, sub { print "held\n"; kill KILL => $$ });
    },
    'lock' => sub {
        my ($name, $within_s) = @_;
        my $result = PVE::Cluster::cfs_lock_domain($name, $within_s, sub { return 'granted' });
        print $result // $@, "\n";
    },
    'write' => sub {
        my ($file, $text) = @_;
        PVE::Cluster::cfs_lock_file($file, 10, sub {
            PVE::Tools::file_set_contents("/etc/pve/$file", "$text\n");
        });
        die $@ if $@;
        print "written\n";
    },
    # One process that looks again as the daemons of a node do: by the file's version.
    'await-change' => sub {
        my ($file) = @_;
        require PVE::AccessControl; # it registers user.cfg
        PVE::Cluster::cfs_update();
        my ($before) = PVE::Cluster::cfs_file_version($file);
        print "waiting\n";
        for (1 .. 300) {
            PVE::Cluster::cfs_update();
            my ($now) = PVE::Cluster::cfs_file_version($file);
            if ($now ne $before) {
                print "changed: ", PVE::Cluster::get_config($file);
                return;
            }
            select(undef, undef, undef, 0.1);
        }
        die "no change\n";
    },
    'create-guest' => sub {
        my ($kind, $id) = @_;
        guest_class($kind)->create_and_lock_config($id, 0);
        guest_class($kind)->write_config($id, { memory => 512 });
        print "created\n";
    },
    'move-guest' => sub {
        my ($kind, $id, $target) = @_;
        guest_class($kind)->move_config_to_node($id, $target);
        print "moved\n";
    },
    'guests' => sub {
        PVE::Cluster::cfs_update();
        my $ids = PVE::Cluster::get_vmlist()->{ids};
        print "$_ $ids->{$_}->{type} $ids->{$_}->{node}\n" for sort keys %$ids;
    },
    'ha-locks' => sub {
        my $env = ha();
        print "manager ", $env->get_ha_manager_lock() ? 1 : 0;
        print " agent ", $env->get_ha_agent_lock() ? 1 : 0, "\n";
    },
    'ha-report' => sub {
        my $env = ha();
        $env->write_manager_status({ master_node => $node, timestamp => time(), node_status => {} });
        $env->write_lrm_status({ mode => 'active', state => 'active', timestamp => time(), results => {} });
        print "reported\n";
    },
    # The main loops of pve-ha-crm and pve-ha-lrm.
    'ha-daemon' => sub {
        my $class = "PVE::HA::$_[0]";
        eval "require $class" or die $@;
        my $env = ha();
        no warnings qw(once redefine);
        local *PVE::HA::Env::PVE2::log = sub { print time(), " $class: $_[2]\n" }; # not to syslog
        my $daemon = $class->new($env);
        1 while $daemon->do_one_iteration();
    },
);

my $name = shift @ARGV;
my $call = $calls{$name} or die "there is no call '$name'\n";
$call->(@ARGV);
