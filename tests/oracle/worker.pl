# Loads Proxmox's modules once, and serves each connection to a socket in a forked process.
#
# A request and its answer are one line of JSON each. Proxmox's code decides what is written to
# /etc/pve and to the storages. Only the parts that need a hypervisor, a mount or a disk are replaced.
package Worker;

# Defined first, so that the product's script sees no variable of this file.
sub evaluate { eval "package main; $_[0]; 1" or die $@ }

use strict;
use warnings;

my $clock;
BEGIN {
    *CORE::GLOBAL::time = sub () { $clock // CORE::time() };
    $SIG{__WARN__} = sub { warn @_ if $_[0] !~ / is experimental at |^setlogsock/ };
}

use B ();
use IO::Socket::UNIX;
use JSON;
use POSIX ();

use Mocks;
use Vendor;    # before PVE::Storage collects its plugins
use PVE::API2;
use PVE::CLI::pvesm;
use PVE::Jobs;

my ($folder) = @ARGV;
$Mocks::state_file = "$folder/pools.json";
my $request;
delete $ENV{GLIBC_TUNABLES};    # meant for this process only

# Wraps a function in place, so that modules which have imported it get the wrapper too.
sub replace {
    my ($name, $wrapper) = @_;
    no strict 'refs';
    no warnings qw(redefine prototype);
    defined &$name or die "Proxmox has no function $name\n";
    my $real = \&$name;
    my $wrapped = sub { $wrapper->($real, @_) };
    my ($short) = $name =~ /(\w+)$/;
    for my $package (map { s/\.pm$//r =~ s{/}{::}gr } grep { m{^PVE/} } keys %INC) {
        my $alias = "${package}::$short";
        *$alias = $wrapped if defined &$alias && \&$alias == $real;
    }
}

# Returns a reference to a private variable of a module, given a function that uses it.
sub variable_of {
    my ($function, $name) = @_;
    my ($names, $values) = map { [$_->ARRAY] } B::svref_2object($function)->PADLIST->ARRAY;
    my ($index) = grep { ($names->[$_]->PV // '') eq $name } 0 .. $#$names;
    return $values->[$index // die "Proxmox has no variable $name\n"]->object_2svref;
}

sub skip { replace($_, sub { }) for @_ }

sub record_writes {
    replace('PVE::File::file_set_contents', sub {
        my ($real, $path, @rest) = @_;
        $real->($path, @rest);
        return if $path !~ m{^/etc/pve/(.*)};
        my $write = [$1, PVE::File::file_get_contents($path), $0];
        open(my $log, '>>', "$folder/writes") or die "$!\n";
        print $log encode_json($write), "\n";
        close($log);
    });
}

# A started VM is an idle process with QEMU's command line, and its monitor agrees to everything.
sub replace_hypervisor {
    my %answers = (
        'query-machines' => [{ name => 'pc-i440fx-7.2', 'is-current' => 1, 'pve-version' => 'pve0' }],
        'query-status' => { status => 'running' },
        'query-version' => { qemu => { major => 7, minor => 2, micro => 0 }, package => '' },
        'query-savevm' => { status => 'completed', bytes => 0, 'total-time' => 0 },
        'qom-get' => 1500,
    );
    replace('PVE::QemuServer::Monitor::qmp_cmd', sub {
        my (undef, $peer, $command) = @_;
        if ($command eq 'quit') {
            kill('KILL', PVE::QemuServer::Helpers::vm_running_locally($peer->{id}));
            unlink("/run/qemu-server/$peer->{id}.pid");
        }
        return $answers{$command} // [];
    });
    replace('PVE::Cmd::run', sub {
        my ($real, $command, @options) = @_;
        return $real->($command, @options) if ref($command) ne 'ARRAY';
        return 0 if $command->[0] =~ /(systemctl|chattr|mkfs\.ext4)$/;
        return 0 if $command->[0] =~ /qemu-img$/ && $command->[1] =~ /^(convert|dd)$/;
        return 0 if $command->[0] =~ /qemu-img$/ && $command->[1] eq 'create' && grep { m{^/dev/} } @$command;
        return run_mock($command, @options) if Mocks::has_program($command->[0] =~ s{.*/}{}r);
        return start_idle_vm(@$command) if grep { $_ eq '-daemonize' } @$command;
        return $real->($command, @options);
    });
    replace('PVE::Tools::run_fork', sub { $_[1]->() });
    my $snapshots = $INC{'PVE/QemuServer/Snapshot.pm'} ? 'PVE::QemuServer::Snapshot' : 'PVE::QemuServer';    # moved in qemu-server 9.2
    replace("${snapshots}::do_snapshots_type", sub { 'storage' });
    replace('PVE::Storage::volume_snapshot_delete', sub { $_[0]->(@_[1 .. 3]) });
    skip(qw(
        PVE::Systemd::enter_systemd_scope PVE::Systemd::wait_for_unit_removed
        PVE::QemuServer::Cloudinit::commit_cloudinit_disk
        PVE::QemuServer::start_swtpm PVE::QemuServer::Network::add_nets_bridge_fdb
        PVE::Network::tap_unplug PVE::Network::SDN::Zones::tap_plug PVE::QemuServer::CGroup::change_cpu_quota
        PVE::QemuServer::DBusVMState::qemu_del_dbus_vmstate PVE::QemuMigrate::Helpers::set_migration_caps
    ));
    replace('PVE::Network::read_bridge_mtu', sub { 1500 });
}

sub run_mock {
    my ($command, %options) = @_;
    my ($program, @words) = @$command;
    my @lines = eval { Mocks::run($program =~ s{.*/}{}r, @words) };
    return 1 if $@ && $options{noerr};
    die $@ if $@;
    ($options{outfunc} // sub { })->("$_") for @lines;
    return 0;
}

# What the plugins would ask of the kernel, of librados or of a server.
sub replace_devices {
    no warnings qw(redefine once);
    *PVE::RADOS::new = sub { bless({}, $_[0]) };
    *PVE::RADOS::mon_command = sub { Mocks::ceph_monitor($_[1]) };
    skip(qw(
        PVE::Storage::ZFSPoolPlugin::zfs_wait_for_zvol_link PVE::Storage::ISCSIPlugin::activate_volume
        PVE::Storage::ISCSIPlugin::iscsi_session_rescan PVE::LXC::format_disk
    ));
    replace('PVE::Storage::uevent_seqnum', sub { 1 });
    symlink('/bin/false', "$folder/iscsiadm");    # the plugin checks that its program exists
    variable_of(\&PVE::Storage::ISCSIPlugin::iscsi_logout, '$ISCSIADM')->$* = "$folder/iscsiadm";
    replace('PVE::Storage::ISCSIPlugin::iscsi_test_portal', sub { Mocks::luns()->{ $_[1] } });
    replace('PVE::Storage::ISCSIPlugin::iscsi_device_list', sub { Mocks::luns() });
    replace('PVE::Storage::Plugin::file_size_info', sub {
        my $real = shift;
        return $real->(@_) if $_[0] !~ m{^/dev/};
        return wantarray ? (2**30, $_[0] =~ /\.qcow2$/ ? 'qcow2' : 'raw', 0) : 2**30;
    });
    replace('PVE::SysFSTools::lspci', sub { [{ id => '0000:01:00.0' }] });
    replace('PVE::QemuServer::OVMF::get_efivars_size', sub { 2**20 });
    replace('PVE::QemuServer::OVMF::create_efidisk', sub { (PVE::Storage::vdisk_alloc(@_[1 .. 4], undef, 1024), 1024) });
}

sub start_idle_vm {
    my ($program, @arguments) = @_;
    my %options = map { $arguments[$_] => $arguments[$_ + 1] } 0 .. $#arguments;
    pipe(my $has_started, my $closed_by_exec) or die "$!\n";
    my $pid = fork() // die "$!\n";
    if (!$pid) {
        POSIX::setsid();
        POSIX::dup2(POSIX::open("$folder/idle", POSIX::O_RDWR), $_) for 0 .. 2;
        POSIX::close($_) for grep { $_ != fileno($closed_by_exec) } 3 .. 50;
        exec {'/bin/sh'} $program, '-c', 'read line', 'sh', @arguments;
    }
    close($closed_by_exec);
    readline($has_started);
    PVE::File::file_set_contents($options{-pidfile}, "$pid\n");
    return 0;
}

# A container's volumes stay empty.
sub replace_container_runtime {
    skip(qw(
        PVE::LXC::mount_all PVE::LXC::umount_all PVE::LXC::run_unshared PVE::LXC::Create::restore_archive
        PVE::LXC::Create::archive_is_oci_format PVE::LXC::Setup::post_create_hook
        PVE::LXC::Setup::post_clone_hook PVE::LXC::update_lxc_config
    ));
    replace('PVE::LXC::Setup::new', sub {
        my (undef, $class, $conf) = @_;
        $conf->{arch} //= 'amd64';
        return bless({}, $class);
    });
    replace('PVE::LXC::find_lxc_pid', sub { $$ });
    replace('PVE::LXC::check_running', sub { $request->{is_container_running} });
}

# Another node has the same storages as this one, and its own file locks.
sub replace_ssh {
    my $script = 'mount -t tmpfs tmpfs /run/lock && mkdir /run/lock/lxc /run/lock/qemu-server && '
        . 'for last; do :; done && exec sh -c "$last"';
    replace('PVE::SSHInfo::ssh_info_to_command', sub { [qw(unshare --mount sh -c), $script, 'ssh'] });
}

# A fork of this large process would cost more than the task itself.
sub run_tasks_without_forking {
    replace('PVE::RESTEnvironment::fork_worker', sub {
        my (undef, undef, $type, $id, undef, $function) = @_;
        my $task = sprintf('UPID:%s:%08X:00000001:%08X:%s:%s:root@pam:', PVE::INotify::nodename(), $$, time(), $type, $id // '');
        local $0 = "task $task";
        $function->($task);
        return $task;
    });
}

sub call {
    PVE::RPCEnvironment->setup_default_cli_env() if !defined($clock);
    $clock = $request->{time};
    PVE::RPCEnvironment::get()->init_request();
    PVE::RPCEnvironment::get()->set_user('root@pam');
    my ($class, $method, $parameters) = $request->@{qw(class method parameters)};
    if ($method eq 'migrate_offline') {    # the API needs ssh for this
        my $config = $class eq 'LXC' ? 'PVE::LXC::Config' : 'PVE::QemuConfig';
        my ($vmid, $source, $target) = $parameters->@{qw(vmid source target)};
        rename($config->config_file($vmid, $source), $config->config_file($vmid, $target)) or die "$!\n";
    } elsif ($class eq 'DataCenterConfig') {
        PVE::Cluster::cfs_write_file('datacenter.cfg', $parameters);
    } else {
        my $result = "PVE::API2::$class"->$method($parameters);
        return { task => $result } if ($result // '') =~ /^UPID:/;
    }
    return {};
}

# The warnings about lines that the histories add, and that Proxmox uses or skips without harm.
my $HARMLESS = qr/lxc\.cgroup\.|ignore config line:\s*$/;

# Returns what Proxmox says about each guest and each file, and the files that its parsers reject.
sub inspect {
    PVE::RPCEnvironment->setup_default_cli_env();
    my (%complaints, %unreadable);
    my $ask = sub {
        my ($subject, $question) = @_;
        local $SIG{__WARN__} = sub { $complaints{$subject} //= $_[0] if $_[0] !~ $HARMLESS };
        eval { $question->(); 1 } or $complaints{$subject} //= "$@";
    };
    for my $path (qw(storage.cfg user.cfg jobs.cfg datacenter.cfg ha/resources.cfg ha/rules.cfg)) {
        $ask->($path, sub { PVE::Cluster::cfs_read_file($path) });
        $unreadable{$path} = 1 if $complaints{$path};
    }
    $ask->('ha/rules.cfg', sub {
        my $rules = PVE::HA::Config::read_and_check_rules_config();
        die @$_ for grep { @$_ } PVE::HA::Rules->transform($rules, $request->{nodes});
    });
    my $storages = PVE::Storage::config();
    my $guests = PVE::Cluster::get_vmlist()->{ids} // {};
    for my $vmid (keys %$guests) {
        my ($type, $node) = $guests->{$vmid}->@{qw(type node)};
        my $class = $type eq 'lxc' ? 'PVE::LXC::Config' : 'PVE::QemuConfig';
        $ask->($vmid, sub { $class->load_config($vmid, $node) });
        $unreadable{ $class->cfs_config_path($vmid, $node) } = 1 if $complaints{$vmid};
        $ask->($vmid, sub { inspect_guest($storages, $vmid, $class, $node) });
    }
    return { complaints => \%complaints, unreadable => [sort keys %unreadable] };
}

sub inspect_guest {
    my ($storages, $vmid, $class, $node) = @_;
    my $conf = $class->load_config($vmid, $node);
    if ($class eq 'PVE::LXC::Config') {
        die "missing 'rootfs' configuration\n" if !$conf->{rootfs};
        PVE::Storage::activate_volumes($storages, $class->get_vm_volumes($conf));
    } elsif ($node eq PVE::INotify::nodename()) {
        PVE::QemuServer::vm_commandline($storages, $vmid);    # qm showcmd
    }
}

# Returns the size and owner of each volume, by its storage's pool or path.
sub volumes {
    PVE::Cluster::cfs_update();
    my $storages = PVE::Storage::config();
    my %found;
    for my $name (grep { $_ ne 'local' } keys $storages->{ids}->%*) {
        my $storage = $storages->{ids}{$name};
        my ($place) = grep { defined } $storage->@{qw(path vgname pool target)};
        my $images = PVE::Storage::Plugin->lookup($storage->{type})->list_images($name, $storage, undef, undef, {});
        $found{$place} = { map { $_->{volid} =~ s/.*?://r => { size => $_->{size} + 0, vmid => $_->{vmid} + 0 } } @$images };
    }
    return \%found;
}

# Runs `pvesm ...` or `perl -e SCRIPT -- ...` for program.pl, with its input and output.
sub program {
    my $pid = fork() // die "$!\n";
    if (!$pid) {
        open(STDIN, '<', "/proc/$request->{pid}/fd/0") or die "$!\n";
        open(STDOUT, '>>', "/proc/$request->{pid}/fd/1") or die "$!\n";
        open(STDERR, '>>', "/proc/$request->{pid}/fd/2") or die "$!\n";
        @ARGV = $request->{arguments}->@*;
        $^T = CORE::time();    # the script counts its time limit from its start
        exit(0) if eval {
            PVE::CLI::pvesm->run_cli_handler() if $request->{name} eq 'pvesm';
            evaluate((splice(@ARGV, 0, 3))[1]);
        };
        print STDERR $@;
        exit(255);
    }
    waitpid($pid, 0);
    return { status => $? >> 8 };
}

sub answer {
    my ($connection) = @_;
    open(STDOUT, '>', "$folder/last-output") or die "$!\n";
    open(STDERR, '>&', \*STDOUT) or die "$!\n";
    my %kinds = (call => \&call, inspect => \&inspect, volumes => \&volumes, program => \&program);
    while (my $line = readline($connection)) {
        $request = decode_json($line);
        my $answer = eval { $kinds{ $request->{kind} }->() } // { error => "$@" };
        print $connection encode_json($answer), "\n";
    }
}

END { STDOUT->flush(); POSIX::_exit($?) }    # Perl needs longer to free the modules than to answer

record_writes();
replace_hypervisor();
replace_container_runtime();
replace_devices();
replace_ssh();
run_tasks_without_forking();
PVE::QemuServer::Helpers::kvm_user_version();    # cached from now on

my $listener = IO::Socket::UNIX->new(Local => "$folder/socket", Listen => 16) or die "$!\n";
syswrite(STDOUT, "ready\n");
while (my $connection = $listener->accept()) {
    1 while waitpid(-1, POSIX::WNOHANG) > 0;
    next if fork() // die "$!\n";
    srand();
    answer($connection);
    POSIX::_exit(0);
}
