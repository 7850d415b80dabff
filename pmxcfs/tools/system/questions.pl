# Answers one question with the modules of Proxmox VE, and changes nothing. perl.py runs it.
# The argument names the question. Standard input has its details, and standard output the answer, as JSON.
# A line of standard error that begins with "progress " names the storages that are late.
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

# Proxmox's modules create directories in /etc/pve when they are loaded, and a plugin may write anything.
# So this process and its children get a mount namespace in which /etc/pve is read-only.
sub make_tree_read_only {
    my ($tree, $root) = ('/etc/pve', '/');
    return if $> != 0 || !-e $tree;
    require PVE::Syscall;
    my $CLONE_NEWNS = 0x20000;
    my ($RDONLY, $NOSUID, $NODEV, $REMOUNT, $BIND, $REC, $SLAVE) = map { 1 << $_ } 0, 1, 2, 5, 12, 14, 19;
    syscall(PVE::Syscall::unshare(), $CLONE_NEWNS) == 0 or die "unshare: $!\n";
    for ([$root, $REC | $SLAVE], [$tree, $BIND], [$tree, $REMOUNT | $BIND | $RDONLY | $NOSUID | $NODEV]) {
        my ($place, $flags) = @$_;
        syscall(PVE::Syscall::mount(), $place, $place, 0, $flags, 0) == 0 or die "mount $place: $!\n";
    }
}

# --- Volumes ---

# Returns whether a storage's definition allows a disk's format, or undef if the plugin does not say.
sub allows_format {
    my ($plugin, $name, $storage, $image) = @_;
    return scalar eval { $image->{format} && !!$plugin->get_formats($storage, $name)->{valid}{ $image->{format} } };
}

# Returns what a storage's definition allows for a disk. An older or foreign plugin may lack a method.
sub abilities_of {
    my ($plugin, $name, $storage, $image) = @_;
    my ($volume, $format) = ($image->{volid} =~ s/^[^:]*://r, $image->{format} // '');
    my @abilities = grep { eval { $plugin->volume_has_feature($storage, $_, $name, $volume, undef, 0, {}) } }
        qw(clone copy replicate snapshot template);
    push @abilities, "format $format" if allows_format($plugin, $name, $storage, $image);
    my $method = eval { $plugin->volume_qemu_snapshot_method($name, $storage, $volume) };
    push @abilities, "snapshot method $method" if $method;
    return \@abilities;
}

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
    my %volumes = map { $_->{volid} => { vmid => $_->{vmid}, size => $_->{size} } } @others, @images;
    for my $image (@images) {
        my $volume = $volumes{ $image->{volid} };
        $volume->{abilities} = abilities_of($plugin, $name, $storage, $image);
        $volume->{unsupported} = 1 if !(allows_format($plugin, $name, $storage, $image) // 1);
    }
    return \%volumes;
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

    my $report = sub {
        my @names = sort map { $running{ fileno $_ }{name} } $waiting->handles;
        print STDERR "progress $_[0] @names\n" if @names;
    };
    my $quiet_until = time + ($request->{quiet_s} // 0);
    while ($waiting->count && time < $deadline) {
        if ($quiet_until && time >= $quiet_until) {
            $report->('waiting');
            undef $quiet_until;
        }
        for my $pipe ($waiting->can_read(1)) {
            my $listing = $running{ fileno $pipe };
            next if sysread($pipe, $listing->{text}, 1 << 16, length $listing->{text});
            $storages{ $listing->{name} }{volumes} = eval { $json->decode($listing->{text}) };
            $waiting->remove($pipe);
        }
    }
    $report->('silent');
    kill(KILL => -$running{ fileno $_ }{pid}) for $waiting->handles;
    return \%storages;
}

# Returns the command with which Proxmox VE itself logs in to another member, or nothing if that is offline.
sub ssh_command {
    my ($node) = @_;
    require PVE::Cluster;
    require PVE::SSHInfo;
    PVE::Cluster::cfs_update();
    my $member = PVE::Cluster::get_members()->{$node};
    return if !$member || !$member->{online} || !$member->{ip};
    return PVE::SSHInfo::ssh_info_to_command(PVE::SSHInfo::get_ssh_info($node));
}

# Runs this program on another member.
sub volumes_elsewhere {
    my $source = delete $request->{source};
    my $ssh = ssh_command(delete $request->{node}) or return {};
    require PVE::Tools;
    my $command = join(' ', map { PVE::Tools::shellquote($_) } 'perl', '-e', $source, '--', 'volumes');
    my $text = '';
    # The other node counts from its own start, and must answer before this one gives up.
    $request->{timeout_s} = List::Util::max(1, $deadline - time);
    PVE::Tools::run_command(
        [@$ssh, '--', $command],
        input => $json->encode($request),
        outfunc => sub { $text .= shift },
        errfunc => sub { print STDERR "$_[0]\n" },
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

# The registered parsers of these files only return the text. A module in Rust reads it later.
my %RUST_PARSERS = (
    'sdn/fabrics.cfg' => 'PVE::RS::SDN::Fabrics',
    'sdn/route-maps.cfg' => 'PVE::RS::SDN::RouteMaps',
    'sdn/prefix-lists.cfg' => 'PVE::RS::SDN::PrefixLists',
    'priv/wg-keys.cfg' => 'PVE::RS::SDN::WireGuard::PrivateKeys',
);

my $GUEST = qr!^nodes/[^/]+/(?:qemu-server|lxc)/\d+\.conf$!;

# Returns a function that reads a file as Proxmox VE does, or nothing if it has no parser for it.
# A guest's parser takes the argument "strict", with which it dies of what is invalid.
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
    } elsif ($path =~ m!^(priv/)?notifications\.cfg$!) {
        my $is_private = $1;
        my ($class) = grep { $_->can('parse_config') } qw(PVE::RS::Notify Proxmox::RS::Notify) or return;
        return sub { $class->parse_config($is_private ? ('', $planned{$path}) : ($planned{$path}, '')) };
    } elsif (my $class = $RUST_PARSERS{$path}) {
        return $class->can('config') ? sub { $class->config($planned{$path}) } : ();
    }
    my (undef, $registered) = eval { PVE::Cluster::cfs_file_version($path) } or return;
    return sub { $registered->{parser}->($file, $planned{$path}, $path =~ $GUEST ? @_ : ()) };
}

# Lets a parser read a text. Returns its result, its messages, and whether it has died.
sub reading_of {
    my ($path, $reader, $text, @arguments) = @_;
    my ($result, @messages);
    local $planned{$path} = $text;
    local $SIG{__WARN__} = sub { push @messages, "$_[0]" if $_[0] !~ / at \S+ line \d+.*\.$/ };    # not Perl's own
    my $has_died = !eval { $result = $reader->(@arguments); 1 };
    push @messages, "$@" if $has_died;
    return { result => $result, messages => \@messages, has_died => $has_died };
}

sub messages_about { reading_of(@_)->{messages}->@* }

my %is_critical;    # by path, without its numbers

# A parser that accepts garbage, as one does that only returns the text, has checked nothing.
sub is_critical {
    my ($path, $reader) = @_;
    return $is_critical{ $path =~ s/\d+/0/gr } //= () = messages_about($path, $reader, "%garbage %\n");
}

# Returns a parser's result as text, without checksums and without the firewall rules that it marks as faulty.
sub meaning_of {
    my ($value) = @_;
    if (ref($value) eq 'HASH') {
        my @keys = sort grep { !/^(digest|errors)$/ } keys %$value;
        return '{' . join(',', map { "$_=" . meaning_of($value->{$_}) } @keys) . '}';
    } elsif (ref($value) eq 'ARRAY') {
        return '[' . join(',', map { meaning_of($_) } grep { ref($_) ne 'HASH' || !$_->{errors} } @$value) . ']';
    }
    return ref($value) || ($value // '');
}

# Returns what Proxmox VE loses with a line of which it complains: the 'unit' (the file or a section), the
# 'line', or 'nothing'. A line is lost if the result is the same without it.
sub loss_at {
    my ($path, $reader, $whole, $number, @all_numbers) = @_;
    return 'unit' if $whole->{has_died};
    my @lines = ('', split(/^/, $planned{$path}));
    my $without = sub {
        my %is_left_out = map { $_ => 1 } @_;
        return join('', @lines[grep { !$is_left_out{$_} } 0 .. $#lines]);
    };
    my $result = $whole->{result};
    if (ref($result) eq 'HASH' && $result->{ids}) {
        my ($header) = grep { /^[^\s#]/ } reverse @lines[0 .. List::Util::min($number, $#lines)];
        my ($name) = ($header // '') =~ /^\S+:\s*(\S+)\s*$/;
        my $is_known = $name && grep { ($result->{ids}{$_} // {})->{type} } $name, $header =~ s/\s//gr;
        return 'unit' if $header && !$is_known;
    }
    return 'nothing' if ($lines[$number] // '') !~ /\S/;
    my $rest = reading_of($path, $reader, $without->($number));
    return 'line' if !$rest->{has_died} && meaning_of($rest->{result}) eq meaning_of($result);
    # A container keeps an invalid value, and then fails to start.
    my $only_this = $without->(grep { $_ != $number } @all_numbers);
    return $path =~ $GUEST && reading_of($path, $reader, $only_this, 'strict')->{has_died} ? 'line' : 'nothing';
}

# Most parsers name the line. For the others, it ends the shortest text that gives the message.
sub line_of {
    my ($path, $reader, $message, $occurrence) = @_;
    return $1 if $message =~ /^(?:file \S+ line|\S+ \(line) (\d+)/;
    my @lines = split(/^/, $planned{$path});
    my ($without, $with) = (0, scalar @lines);
    while ($with - $without > 1) {
        my $middle = int(($without + $with) / 2);
        my @messages = messages_about($path, $reader, join('', @lines[0 .. $middle - 1]));
        if ((grep { $_ eq $message } @messages) >= $occurrence) {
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
        push @complaints, map { { line => $line // 0, message => $_, loss => 'unit' } } sort @messages;
    }
    return @complaints;
}

sub parsers {
    require PVE::API2;    # registers all parsers and their plugins
    PVE::Firewall::set_verbose(1);    # or it would not report invalid rules
    %planned = map { bytes_of($_) } $request->{files}->%*;
    my $read_file = \&PVE::Cluster::get_config;
    no warnings qw(redefine once);
    # A guest's parser looks up its CPU model. That is a reference, which the caller checks in the planned tree.
    my @models = List::Util::uniq(map { /\bcustom-([\w-]+)/g } @planned{ grep { $_ =~ $GUEST } keys %planned });
    local *PVE::Cluster::get_config = sub {
        return join('', map { "cpu-model: $_\n\n" } @models) if $_[0] eq 'virtual-guest/cpu-models.conf';
        return $planned{ $_[0] } // eval { $read_file->(@_) };
    };

    my %verdicts;
    for my $path (sort keys %planned) {
        my $reader = reader_of($path) or next;
        my $whole = reading_of($path, $reader, $planned{$path});
        my @messages = $whole->{messages}->@*;
        next if !@messages && !is_critical($path, $reader);
        my $is_hopeless = @messages > $request->{complaints_max};
        splice(@messages, $request->{complaints_max}) if $is_hopeless;
        my %seen;
        my @complaints = map { { line => line_of($path, $reader, $_, ++$seen{$_}), message => $_ } } @messages;
        my @numbers = map { $_->{line} } @complaints;
        $_->{loss} = loss_at($path, $reader, $whole, $_->{line}, @numbers) for @complaints;
        $complaints[-1]{loss} = 'unit' if $is_hopeless;    # the rest is unread, and may be worse
        $verdicts{$path} = \@complaints;
        push $verdicts{$path}->@*, eval { conflicts_of_ha_rules($path, $reader) } if $path eq 'ha/rules.cfg';
    }
    return \%verdicts;
}

my %questions = (
    volumes => $request->{node} ? \&volumes_elsewhere : \&volumes_here,
    parsers => \&parsers,
    ssh => sub { scalar ssh_command($request->{node}) },
);
make_tree_read_only();
print {$answer} $json->encode($questions{$question}->());
close($answer) or die "$!\n";
POSIX::_exit(0);    # a normal exit would wait for the listings that hang
