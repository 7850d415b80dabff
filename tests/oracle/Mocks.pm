# Small mocks of LVM, ZFS, Ceph and open-iscsi, over which Proxmox's real storage plugins run.
#
# Their common state is one JSON file: {POOL: {kind, is_offline, volumes: {NAME: VOLUME}}}.
# A volume has no data.
package Mocks;

use strict;
use warnings;

use Getopt::Long ();
use JSON;

our $state_file;
my ($pools, $has_changed);
my $POOL_BYTES = 2**40;

my %programs = (
    lvs => \&lvs, vgs => \&vgs, lvcreate => \&lvcreate, lvremove => \&lvremove,
    lvrename => \&lvrename, lvextend => \&lvextend, lvchange => \&lvchange, vgscan => sub { },
    zfs => \&zfs, zpool => \&zpool, rbd => \&rbd, iscsiadm => \&iscsiadm,
);

sub has_program { exists $programs{ $_[0] } }

# Returns a program's lines of output, or dies with its error message.
sub run {
    my ($program, @words) = @_;
    load();
    my @lines = $programs{$program}->(@words);
    save() if $has_changed;
    return @lines;
}

sub load {
    open(my $file, '<', $state_file) or die "$state_file: $!\n";
    ($pools, $has_changed) = (decode_json(join('', readline($file))), 0);
}

sub save {
    open(my $file, '>', $state_file) or die "$state_file: $!\n";
    print $file encode_json($pools);
    close($file);
}

sub online {
    my ($kind) = @_;
    return grep { $pools->{$_}{kind} =~ /^$kind/ && !$pools->{$_}{is_offline} } sort keys %$pools;
}

sub volumes {
    my ($pool) = @_;
    die "cannot open '$pool': no such pool\n" if !grep { $_ eq $pool } online('');
    return $pools->{$pool}{volumes};
}

sub split_path { $_[0] =~ m{([^/]+)/([^/@]+)(?:@(.+))?$} }

sub volume {
    my ($pool, $name) = split_path(@_);
    return volumes($pool)->{$name} // die "cannot open '$pool/$name': dataset does not exist\n";
}

sub create {
    my ($path, $size, %properties) = @_;
    my ($pool, $name) = split_path($path);
    die "$path already exists\n" if volumes($pool)->{$name};
    volumes($pool)->{$name} = { size => bytes($size), ctime => time(), snapshots => [], %properties };
    return changed();
}

sub remove {
    my ($pool, $name) = split_path(@_);
    volume(@_);
    die "$name has clones\n" if grep { ($_->{origin} // '') eq $name } values volumes($pool)->%*;
    delete volumes($pool)->{$name};
    return changed();
}

sub rename_to {
    my ($path, $new) = @_;
    my ($pool, $name) = split_path($path);
    volumes($pool)->{ $new =~ s{.*/}{}r } = volume($path);
    delete volumes($pool)->{$name};
    return changed();
}

sub resize { volume($_[0])->{size} = bytes($_[1]); changed() }
sub add_snapshot { push volume($_[0])->{snapshots}->@*, $_[1]; changed() }

sub remove_snapshot {
    my ($path, $name) = @_;
    volume($path)->{snapshots} = [grep { $_ ne $name } volume($path)->{snapshots}->@*];
    return changed();
}

sub changed { $has_changed = 1; return }
sub bytes { $_[0] =~ /^([\d.]+)k$/ ? int($1 * 1024) : $_[0] + 0 }

# Takes the named options out of a command line, and returns them.
sub options {
    my ($words, @names) = @_;
    my $parser = Getopt::Long::Parser->new(config => [qw(default pass_through no_ignore_case no_auto_abbrev)]);
    $parser->getoptionsfromarray($words, \my %found, @names);
    return \%found;
}

# LVM. A group that is offline is missing from the lists, without an error.

sub vgs { map { join(':', $_, $POOL_BYTES, $POOL_BYTES, scalar keys volumes($_)->%*) } online('lvm') }

sub lvs {
    return volume($_[-1])->{size} if $_[-2] eq 'lv_size';
    my @lines;
    for my $group ($_[-1] =~ /,/ ? online('lvm') : $_[-1]) {
        my $volumes = volumes($group);
        my $is_thin = $pools->{$group}{kind} eq 'lvmthin';
        my $kind = $is_thin ? 'Vwi-a-tz--:data' : '-wi-a-----:';
        push @lines, "$group:data:$POOL_BYTES:twi-aotz--::1.00:1.00::uuid::1024:0" if $is_thin;
        for my $name (sort keys %$volumes) {
            my ($size, $ctime) = $volumes->{$name}->@{qw(size ctime)};
            my $tag = !$is_thin && $name =~ /^vm-(\d+)-/ ? "pve-vm-$1" : '';
            push @lines, join(':', $group, $name, $size, $kind, '', '', '', 'uuid', $tag, '', $ctime);
        }
    }
    return @lines;
}

sub lvcreate {
    my $given = options(\@_, 'name|n=s', 'size|V=s', 'thinpool=s', 's=s');
    my ($group) = split('/', $given->{thinpool} // $given->{s} // $_[-1]);
    return create("$group/$given->{name}", $given->{size} // volume($given->{s})->{size});
}

sub lvremove { remove($_[-1]) }
sub lvrename { rename_to("$_[0]/$_[1]", $_[2]) }
sub lvextend { resize($_[2], $_[1]) }
sub lvchange { volume($_[-1]) if !grep { /^--select/ } @_; return }

# ZFS

sub zpool { volumes($_[-1]); $_[-1] }

sub zfs {
    my $verb = shift;
    my $path = $_[-1];
    my ($pool, $name, $snapshot) = split_path($path);
    return if $verb =~ /^(mount|unmount|rollback)$/;
    return zfs_list(@_) if $verb eq 'list';
    return map { zfs_property($path, $_) } split(',', $_[-2]) if $verb eq 'get';
    return add_snapshot($path, $snapshot) if $verb eq 'snapshot';
    return $snapshot ? remove_snapshot($path, $snapshot) : remove($path) if $verb eq 'destroy';
    return rename_to(@_) if $verb eq 'rename';
    return create($_[1], volume($_[0])->{size}, origin => (split_path($_[0]))[1]) if $verb eq 'clone';
    return create($path, $_[-2] =~ s/.*=//r) if $verb eq 'create';
    return $snapshot ? () : resize($path, $_[0] =~ s/.*=//r) if $verb eq 'set';
    die "zfs $verb is not mocked\n";
}

sub zfs_list {
    my $path = $_[-1];
    return map { "$path\@$_" } volume($path)->{snapshots}->@* if grep { $_ eq 'snapshot' } @_;
    return volume($path) && $path if grep { $_ eq 'name' } @_;    # does it exist?
    return map {
        my $volume = volumes($path)->{$_};
        my $origin = $volume->{origin} ? "$path/$volume->{origin}\@__base__" : '-';
        /^(sub|base)vol/
            ? "$path/$_\t-\t$origin\tfilesystem\t$volume->{size}"
            : "$path/$_\t$volume->{size}\t$origin\tvolume\t-";
    } sort keys volumes($path)->%*;
}

sub zfs_property {
    my ($path, $name) = @_;
    return volume($path)->{size} if $name =~ /volsize|refquota/;
    $path =~ m{/} ? volume($path) : volumes($path);
    return { mountpoint => "/$path", mounted => 'yes', available => $POOL_BYTES }->{$name} // 0;
}

# Ceph

sub rbd {
    my $given = options(\@_, (map { "$_=s" } qw(p c m n auth_supported auth_client_required keyring format snap size image-format)), 'l');
    my ($pool, $verb) = ($given->{p}, shift);
    $verb .= ' ' . shift if $verb eq 'snap';
    my ($path, $other) = map { "$pool/" . s{.*/}{}r } @_;
    my @names = sort keys volumes($pool)->%*;
    return encode_json([map { rbd_image("$pool/$_") } @names]) if $given->{l};
    return $given->{format} ? encode_json(\@names) : @names if $verb eq 'ls';
    return encode_json(rbd_image($path)) if $verb eq 'info';
    return encode_json({ images => [{ name => $_[0], used_size => 0 }] }) if $verb eq 'du';
    return encode_json([map { { name => $_ } } volume($path)->{snapshots}->@*]) if $verb eq 'snap ls';
    return create($path, $given->{size} * 2**20) if $verb eq 'create';
    return resize($path, $given->{size} * 2**20) if $verb eq 'resize';
    return create($other, volume($path)->{size}, origin => (split_path($path))[1]) if $verb eq 'clone';
    return remove($path) if $verb eq 'rm';
    return rename_to($path, $other) if $verb eq 'rename';
    return add_snapshot($path, $given->{snap}) if $verb eq 'snap create';
    return remove_snapshot($path, $given->{snap}) if $verb eq 'snap rm';
    return if $verb =~ /^(snap (purge|rollback|protect|unprotect)|feature|config|map|unmap)$/;
    die "rbd $verb is not mocked\n";
}

sub rbd_image {
    my ($path) = @_;
    my $volume = volume($path);
    my @parent = $volume->{origin} ? (parent => { image => $volume->{origin}, snapshot => '__base__' }) : ();
    return { image => (split_path($path))[1], size => $volume->{size}, format => 2, features => [], @parent };
}

sub ceph_monitor {
    my ($command) = @_;
    load();
    my @pools = online('rbd') or die "rados_connect failed - Connection timed out\n";
    return { fsid => '00000000-0000-4000-8000-000000000001' } if $command->{prefix} eq 'fsid';
    return { pools => [map { { name => $_, stats => { max_avail => $POOL_BYTES, stored => 0 } } } @pools] };
}

# iSCSI. A pool is a target.

sub iscsiadm {
    return map { "192.0.2.1:3260,1 $_" } online('iscsi') if "@_" eq '--mode node';
    return map { "tcp: [1] 192.0.2.1:3260,1 $_ (non-flash)" } online('iscsi') if "@_" eq '--mode session';
    return;
}

# Returns the LUNs of each target, which the plugin would read from sysfs.
sub luns {
    load();
    my %luns;
    for my $target (online('iscsi')) {
        $luns{$target}{$_} = { format => 'raw', size => 2**30, vmid => 0 } for keys volumes($target)->%*;
    }
    return \%luns;
}

1;
