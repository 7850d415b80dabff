#!/usr/bin/perl
# Stands in for perl without Proxmox: answers the product's questions from a recording.
use strict;
use warnings;

use JSON::PP;

sub read_json { local $/; decode_json(readline($_[0])) }

open(my $file, '<', '/run/oracle/recorded.json') or die "$!\n";
my $recorded = read_json($file);

# A storage has the volumes that Proxmox listed for its pool or path.
sub volumes {
    my %storages;
    for (split(/\n\n+/, read_json(\*STDIN)->{storage_cfg})) {
        my ($name, $place) = /^\w+:[ ](\S+)\n .*? ^\t(?:path|vgname|pool|target)[ ](\S+)$/msx or next;
        my $volumes = $name eq 'local' ? {} : $recorded->{volumes}{$place};
        my $listing = $volumes && { map { ("$name:$_" => $volumes->{$_}) } keys %$volumes };
        $storages{$name} = { shared => \0, volumes => $listing };
    }
    return \%storages;
}

# A line is invalid if the accident wrote it into a file that Proxmox then rejected.
sub parsers {
    my $files = read_json(\*STDIN)->{files};
    my %is_rejected = map { $_ => 1 } $recorded->{rejected}->@*;
    my %verdicts;
    for my $path (keys %$files) {
        my @lines = split(/\n/, $files->{$path});
        my @numbers = grep { $is_rejected{ $lines[$_ - 1] } } 1 .. @lines;
        $verdicts{$path} = [map { { line => $_, message => 'unable to parse', loss => 'unit' } } @numbers];
    }
    return \%verdicts;
}

my %questions = (installed => sub { \1 }, volumes => \&volumes, parsers => \&parsers);
print JSON::PP->new->allow_nonref->encode($questions{ $ARGV[-1] }->());
