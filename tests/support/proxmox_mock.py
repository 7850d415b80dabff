"""A mock of the Perl modules that ``questions.pl`` loads, for machines without Proxmox VE.

Each line of its storage.cfg is a storage, which behaves as its name says. Files named ``*.cfg``
have a parser, which accepts the key ``good``, warns of ``old``, and drops other lines. That of
``text.cfg`` only returns the text. ``MOCK_FOLDER`` names the folder of its logs. Like the real
modules, these create a directory in /etc/pve when they are loaded.
"""

from pathlib import Path

MODULES = ("Storage", "Cluster", "SSHInfo", "Tools", "API2")

SOURCE = r"""
use strict;
use warnings;

sub note { open(my $log, '>>', "$ENV{MOCK_FOLDER}/$_[0]") or die; print {$log} $_[1] }

mkdir '/etc/pve/made-by-proxmox';

package PVE::Storage::Plugin;
sub lookup { $_[0] }
sub parse_config {
    my %ids = map { $_ => { content => { rootdir => 1 }, shared => scalar(/^shared/) } }
        split(/\n/, $_[2]);
    $ids{unmounted}{path} = '/' if $ids{unmounted};
    return { ids => \%ids };
}
sub status { (1, 1, 0, $_[1] ne 'inactive') }
sub list_images {
    my (undef, $name) = @_;
    main::note('listed.log', "$name\n");
    die "no answer\n" if $name =~ /failing/;
    warn "cannot open the pool\n" if $name eq 'warning';
    if ($name eq 'hanging') { main::note('hanging.pid', $$); sleep 600 }
    print "noise\n";
    return [] if $name !~ /^(full|shared)$/;
    return [{ volid => "$name:vm-100-disk-0", vmid => '100', size => 4096 }];
}
sub list_volumes { $_[1] eq 'full' ? [{ volid => 'full:iso/a.iso' }] : [] }

package PVE::Storage;
sub storage_check_enabled { $_[1] ne 'disabled' }

package PVE::Cluster;
sub cfs_update { }
sub get_config { }
sub get_members { { other => { online => 1, ip => 'mock' }, offline => { ip => 'mock' } } }
sub parse {
    for (split(/\n/, $_[1])) {
        sleep 600 if /^hang/;
        die "cannot go on\n" if /^fatal/;
        warn "old is deprecated\n" if /^old/;
        warn "cannot parse $_\n" if !/^(good|old)/;
    }
    return [grep { /^(good|old)/ } split(/\n/, $_[1])];
}
sub cfs_file_version {
    die "unknown file\n" if $_[0] !~ /\.cfg$/;
    return (1, { parser => $_[0] eq 'text.cfg' ? sub { $_[1] } : \&parse });
}

package PVE::Firewall;
sub set_verbose { }

package PVE::SSHInfo;
sub get_ssh_info { $_[0] }
sub ssh_info_to_command { main::note('ssh.log', "$_[0]\n"); ['sh', '-c'] }

package PVE::Tools;
use IPC::Open2;
sub shellquote { "'" . ($_[0] =~ s/'/'"'"'/gr) . "'" }
sub run_command {
    my ($command, %options) = @_;
    open2(my $output, my $input, @$command);
    print {$input} $options{input};
    close($input);
    $options{outfunc}->($_) for <$output>;
}

1;
"""

SYSCALLS = """
package PVE::Syscall;
require 'syscall.ph';
sub unshare { SYS_unshare() }
sub mount { SYS_mount() }
1;
"""


def install_perl_mock(folder: Path) -> str:
    """Write the modules, and return the value for ``PERL5LIB``."""
    (folder / "PVE").mkdir()
    (folder / "Mock.pm").write_text(SOURCE)
    (folder / "PVE/Syscall.pm").write_text(SYSCALLS)
    for name in MODULES:
        (folder / "PVE" / f"{name}.pm").write_text("require Mock;\n")
    return str(folder)
