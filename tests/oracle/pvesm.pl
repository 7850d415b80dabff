#!/usr/bin/perl
# Runs Proxmox's pvesm in worker.pl, which has already loaded it.
use strict;
use warnings;

use JSON::XS;
use Socket;

socket(my $worker, AF_UNIX, SOCK_STREAM, 0) or die "$!\n";
connect($worker, pack_sockaddr_un('/run/oracle/socket')) or die "$!\n";
syswrite($worker, encode_json({ kind => 'pvesm', arguments => \@ARGV }) . "\n");
my $answer = decode_json(readline($worker));
print STDOUT $answer->{output};
print STDERR $answer->{errors};
exit($answer->{status});
