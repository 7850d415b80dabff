# Answers one question with the modules of Proxmox VE, and changes nothing. perl.py runs it.
# The argument names the question. Standard input has its details, and standard output the answer, as JSON.
use strict;
use warnings;

my $question = shift @ARGV;
if ($question eq 'installed') {
    print((grep { -f "$_/PVE/Storage.pm" } @INC) ? 'true' : 'false');
    exit;
}

require IO::Select;
require JSON::XS;
require List::Util;
require POSIX;

my $json = JSON::XS->new->ascii->allow_nonref;
my $request = $json->decode(do { local $/; <STDIN> });

# A plugin may print, and what it leaves running must not keep the answer's pipe open.
open(my $answer, '>&', \*STDOUT) or die "$!\n";
open(STDOUT, '>', '/dev/null') or die "$!\n";

sub bytes_of {
    my ($text) = @_;
    utf8::downgrade($text);
    return $text;
}

# --- Volumes ---

# Returns a storage's volumes, or undef unless it is active and evidently there.
sub list_storage {
    my ($name, $storage) = @_;
    my $plugin = PVE::Storage::Plugin->lookup($storage->{type});
    my $has_warned;
    local $SIG{__WARN__} = sub { $has_warned = 1 };

    my $is_active = ($plugin->status($name, $storage, {}))[3];
    return if !$is_active;

    # list_volumes alone would hide the disks of a guest whose file is lost.
    my @images = $plugin->list_images($name, $storage, undef, undef, {})->@*;
    my %types = ($storage->{content}->%*, map { $_ => 1 } qw(iso vztmpl import snippets));
    delete @types{qw(images rootdir backup none)};
    my @others = $plugin->list_volumes($name, $storage, undef, [sort keys %types])->@*;

    return if !@images && ($has_warned || may_be_unmounted($name, $storage));
    return { map { $_->{volid} => { vmid => $_->{vmid}, size => $_->{size} } } @others, @images };
}

# An empty directory on the root file system looks like a mount point whose disk is missing.
sub may_be_unmounted {
    my ($name, $storage) = @_;
    return 0 if $name eq 'local' || !defined($storage->{path});
    return (stat $storage->{path})[0] == (stat '/')[0];
}

# Each storage gets a process, since a call to a dead server may never return, even after SIGKILL.
sub start_listing {
    my ($name, $storage) = @_;
    my $pid = open(my $pipe, '-|') // die "$!\n";
    return ($pid, $pipe) if $pid;

    close($answer);
    POSIX::setpgid(0, 0);
    open(my $result, '>&', \*STDOUT) or POSIX::_exit(1);
    open($_, '>', '/dev/null') for \*STDOUT, \*STDERR;
    print {$result} $json->encode(scalar eval { list_storage($name, $storage) });
    close($result);
    POSIX::_exit(0);
}

# It counts from the start, so that slowly loading modules do not use up the caller's margin.
my $deadline = $^T + ($request->{timeout_s} // 0);

my @pipes;    # closing one would wait for its process

sub volumes_here {
    require PVE::Storage;
    my $config = PVE::Storage::Plugin->parse_config('storage.cfg', bytes_of($request->{storage_cfg}));
    my (%storages, %running);
    my $waiting = IO::Select->new;
    for my $name (sort keys $config->{ids}->%*) {
        my $storage = $config->{ids}{$name};
        next if !$storage || !PVE::Storage::storage_check_enabled($config, $name, undef, 1);
        next if $storage->{shared} && grep { $_ eq $name } $request->{known}->@*;
        $storages{$name} = { shared => $storage->{shared} ? \1 : \0, volumes => undef };
        my ($pid, $pipe) = start_listing($name, $storage);
        $running{ fileno $pipe } = { name => $name, pid => $pid, text => '' };
        $waiting->add($pipe);
        push @pipes, $pipe;
    }

    while ($waiting->count && time < $deadline) {
        for my $pipe ($waiting->can_read($deadline - time)) {
            my $listing = $running{ fileno $pipe };
            next if sysread($pipe, $listing->{text}, 1 << 16, length $listing->{text});
            $storages{ $listing->{name} }{volumes} = eval { $json->decode($listing->{text}) };
            $waiting->remove($pipe);
        }
    }
    kill(KILL => -$running{ fileno $_ }{pid}) for $waiting->handles;
    return \%storages;
}

# Runs this program on another member, over the SSH connection that Proxmox VE itself uses.
sub volumes_elsewhere {
    my $node = delete $request->{node};
    my $source = delete $request->{source};
    require PVE::Cluster;
    require PVE::SSHInfo;
    require PVE::Tools;
    PVE::Cluster::cfs_update();
    my $member = PVE::Cluster::get_members()->{$node};
    return {} if !$member || !$member->{online} || !$member->{ip};

    my $ssh = PVE::SSHInfo::ssh_info_to_command(PVE::SSHInfo::get_ssh_info($node));
    my $command = join(' ', map { PVE::Tools::shellquote($_) } 'perl', '-e', $source, '--', 'volumes');
    my $text = '';
    # The other node counts from its own start, and must answer before this one gives up.
    $request->{timeout_s} = List::Util::max(1, $deadline - time);
    PVE::Tools::run_command(
        [@$ssh, '--', $command],
        input => $json->encode($request),
        outfunc => sub { $text .= shift },
        timeout => List::Util::max(1, $deadline + 3 - time),
    );
    return $json->decode($text);
}

# --- Parsers ---

my %planned;    # the texts that take the place of files in /etc/pve
my $cluster_firewall;

sub cluster_firewall {
    local $SIG{__WARN__} = sub { };
    return $cluster_firewall //= PVE::Firewall::load_clusterfw_conf();
}

# Returns a function that reads a file as Proxmox VE does, or nothing if it has no parser for it.
sub reader_of {
    my ($path) = @_;
    my $file = "/etc/pve/$path";
    if ($path eq 'firewall/cluster.fw') {
        return sub { PVE::Firewall::load_clusterfw_conf() };
    } elsif ($path =~ m!^firewall/(\d+)\.fw$!) {
        my $vmid = $1;
        return sub { PVE::Firewall::load_vmfw_conf(cluster_firewall(), 'vm', $vmid) };
    } elsif ($path =~ m!^nodes/[^/]+/host\.fw$!) {
        return sub { PVE::Firewall::load_hostfw_conf(cluster_firewall(), $file) };
    } elsif ($path =~ m!^nodes/[^/]+/config$!) {
        return sub { PVE::NodeConfig::parse_node_config($planned{$path}, $file) };
    } elsif ($path eq 'notifications.cfg') {
        my ($class) = grep { $_->can('parse_config') } qw(PVE::RS::Notify Proxmox::RS::Notify) or return;
        return sub { $class->parse_config($planned{$path}, '') };
    }
    my (undef, $registered) = eval { PVE::Cluster::cfs_file_version($path) } or return;
    return sub { $registered->{parser}->($file, $planned{$path}) };
}

sub messages_about {
    my ($path, $reader, $text) = @_;
    my @messages;
    local $planned{$path} = $text;
    local $SIG{__WARN__} = sub { push @messages, "$_[0]" };
    eval { $reader->(); 1 } or push @messages, "$@";
    return grep { !/ at \S+ line \d+.*\.$/ || $_ eq $@ } @messages;    # not Perl's own warnings
}

# Most parsers name the line. For the others, it ends the shortest text that gives the message.
sub line_of {
    my ($path, $reader, $message) = @_;
    return $1 if $message =~ /^(?:file \S+ line|\S+ \(line) (\d+)/;
    my @lines = split(/^/, $planned{$path});
    my ($without, $with) = (0, scalar @lines);
    while ($with - $without > 1) {
        my $middle = int(($without + $with) / 2);
        my @messages = messages_about($path, $reader, join('', @lines[0 .. $middle - 1]));
        if (grep { $_ eq $message } @messages) {
            $with = $middle;
        } else {
            $without = $middle;
        }
    }
    return $with;
}

sub conflicts_of_ha_rules {
    my ($path, $reader) = @_;
    local $SIG{__WARN__} = sub { };
    my $rules = $reader->();
    PVE::HA::Rules->set_rule_defaults($_) for values $rules->{ids}->%*;
    my $errors = PVE::HA::Rules->check_feasibility($rules, $request->{nodes});
    my @lines = split(/^/, $planned{$path});
    my @complaints;
    for my $rule (sort keys %$errors) {
        my ($line) = grep { $lines[$_ - 1] =~ /^\S+:\s*\Q$rule\E\s*$/ } 1 .. @lines;
        my @messages = map { @$_ } values $errors->{$rule}->%*;
        push @complaints, map { { line => $line // 0, message => $_ } } sort @messages;
    }
    return @complaints;
}

sub parsers {
    require PVE::API2;    # registers all parsers and their plugins
    PVE::Firewall::set_verbose(1);    # or it would not report invalid rules
    %planned = map { bytes_of($_) } $request->{files}->%*;
    my $read_file = \&PVE::Cluster::get_config;
    no warnings qw(redefine once);
    local *PVE::Cluster::get_config = sub { $planned{ $_[0] } // eval { $read_file->(@_) } };

    my %verdicts;
    for my $path (sort keys %planned) {
        my $reader = reader_of($path) or next;
        my @messages = messages_about($path, $reader, $planned{$path});
        splice(@messages, $request->{complaints_max}) if @messages > $request->{complaints_max};
        $verdicts{$path} = [map { { line => line_of($path, $reader, $_), message => $_ } } @messages];
        push $verdicts{$path}->@*, eval { conflicts_of_ha_rules($path, $reader) } if $path eq 'ha/rules.cfg';
    }
    return \%verdicts;
}

my %questions = (volumes => $request->{node} ? \&volumes_elsewhere : \&volumes_here, parsers => \&parsers);
print {$answer} $json->encode($questions{$question}->());
close($answer) or die "$!\n";
POSIX::_exit(0);    # a normal exit would wait for the listings that hang
