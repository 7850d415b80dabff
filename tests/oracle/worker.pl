# Loads Proxmox's modules once, and serves each connection to a socket in a forked process.
#
# A request and its answer are one line of JSON each. Proxmox's code decides what is written to
# /etc/pve and to the storages. Only the parts that need a hypervisor or a mount are replaced.
use strict;
use warnings;

my $clock;
BEGIN {
    *CORE::GLOBAL::time = sub () { $clock // CORE::time() };
    $SIG{__WARN__} = sub { warn @_ if $_[0] !~ / is experimental at |^setlogsock/ };
}

use IO::Socket::UNIX;
use JSON;
use POSIX ();

use PVE::API2::ACL;
use PVE::API2::Backup;
use PVE::API2::Firewall::VM;
use PVE::API2::Group;
use PVE::API2::HA::Resources;
use PVE::API2::HA::Rules;
use PVE::API2::LXC;
use PVE::API2::Pool;
use PVE::API2::Qemu;
use PVE::API2::Storage::Config;
use PVE::API2::User;
use PVE::CLI::pvesm;
use PVE::HA::Env;
use PVE::HA::Env::PVE2;
use PVE::HA::Manager;
use PVE::Jobs;

my ($folder) = @ARGV;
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
    replace('PVE::Tools::run_command', sub {
        my ($real, $command, @options) = @_;
        return $real->($command, @options) if ref($command) ne 'ARRAY';
        return 0 if $command->[0] =~ /(systemctl|chattr|mkfs\.ext4)$/;
        return start_idle_vm(@$command) if grep { $_ eq '-daemonize' } @$command;
        return $real->([map { ref($_) ? $_ : s/^zeroinit://r } @$command], @options);
    });
    replace('PVE::Tools::run_fork', sub { $_[1]->() });
    replace('PVE::QemuServer::do_snapshots_type', sub { 'storage' });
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

# A container's volumes stay empty, and their snapshots exist only in its configuration.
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
    my $is_container = sub { ($request->{class} // '') =~ /^LXC/ };
    replace('PVE::Storage::volume_has_feature', sub {
        my ($real, @arguments) = @_;
        return $is_container->() && $arguments[1] eq 'snapshot' ? 1 : $real->(@arguments);
    });
    for my $name (qw(volume_snapshot volume_snapshot_delete volume_snapshot_rollback)) {
        replace("PVE::Storage::$name", sub { my $real = shift; $real->(@_) if !$is_container->() });
    }
}

# Otherwise Proxmox sleeps for a second after a task whose process has not quite ended.
sub wait_for_tasks_without_sleeping {
    replace('PVE::ProcFSTools::check_process_running', sub {
        my ($real, @arguments) = @_;
        return if (caller(1))[1] =~ /RESTEnvironment/ && @arguments == 2 && $arguments[0] != $$;
        return $real->(@arguments);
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
        return {} if ref($result) || ($result // '') !~ /^UPID:/;
        my $status = PVE::Tools::upid_read_status($result);
        die "$status\n" if PVE::Tools::upid_status_is_error($status);
        return { task => $result };
    }
    return {};
}

# Returns what Proxmox says about each guest, about each file, and in a round of its HA manager.
sub inspect {
    PVE::RPCEnvironment->setup_default_cli_env();
    my %complaints;
    my $ask = sub {
        my ($subject, $question) = @_;
        local $SIG{__WARN__} = sub { $complaints{$subject} //= $_[0] };
        eval { $question->(); 1 } or $complaints{$subject} //= "$@";
    };
    for my $path (qw(storage.cfg user.cfg jobs.cfg datacenter.cfg ha/resources.cfg ha/rules.cfg)) {
        $ask->($path, sub { PVE::Cluster::cfs_read_file($path) });
    }
    my $storages = PVE::Storage::config();
    my $guests = PVE::Cluster::get_vmlist()->{ids} // {};
    for my $vmid (keys %$guests) {
        $ask->($vmid, sub { inspect_guest($storages, $vmid, $guests->{$vmid}->@{qw(type node)}) });
    }
    skip(qw(PVE::HA::Env::PVE2::write_manager_status PVE::HA::Env::PVE2::log));
    replace('PVE::HA::Env::PVE2::read_crm_commands', sub { '' });    # the real one saves a file
    replace('PVE::HA::Env::PVE2::read_lrm_status', sub { { mode => 'active', timestamp => time() } });
    $ask->('HA manager', sub {
        my $manager = PVE::HA::Manager->new(PVE::HA::Env->new('PVE::HA::Env::PVE2', PVE::INotify::nodename()));
        $manager->manage() for 1 .. 2;    # the second round works on the services that the first has added
    });
    return { complaints => \%complaints };
}

sub inspect_guest {
    my ($storages, $vmid, $type, $node) = @_;
    my $class = $type eq 'lxc' ? 'PVE::LXC::Config' : 'PVE::QemuConfig';
    my $conf = $class->load_config($vmid, $node);
    if ($type eq 'lxc') {
        die "missing 'rootfs' configuration\n" if !$conf->{rootfs};
        my $volumes = $class->get_vm_volumes($conf);
        PVE::Storage::activate_volumes($storages, $volumes);
    } elsif ($node eq PVE::INotify::nodename()) {
        PVE::QemuServer::vm_commandline($storages, $vmid);    # qm showcmd
    }
}

sub pvesm {
    my $pid = fork() // die "$!\n";
    if (!$pid) {
        open(STDOUT, '>', "$folder/output.$$") or die "$!\n";
        open(STDERR, '>', "$folder/errors.$$") or die "$!\n";
        @ARGV = $request->{arguments}->@*;
        eval { PVE::CLI::pvesm->run_cli_handler() };
        print STDERR $@;
        exit(255);
    }
    waitpid($pid, 0);
    my %answer = (status => $? >> 8);
    for my $name (qw(output errors)) {
        $answer{$name} = PVE::File::file_get_contents("$folder/$name.$pid");
        unlink("$folder/$name.$pid");
    }
    return \%answer;
}

sub answer {
    my ($connection) = @_;
    open(STDOUT, '>', "$folder/last-output") or die "$!\n";
    open(STDERR, '>&', \*STDOUT) or die "$!\n";
    my %kinds = (call => \&call, inspect => \&inspect, pvesm => \&pvesm);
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
wait_for_tasks_without_sleeping();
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
