#!/usr/bin/perl
# Stands in for pvesm and perl, and runs them in worker.pl, which has already loaded Proxmox's modules.
BEGIN { if ("@ARGV[2, 3]" eq '-- installed') { print 'true'; exit } }    # asked often, and a fork of the worker is slow

use strict;
use warnings;

use JSON::XS;
use Socket;

my $request = { kind => 'program', name => $0 =~ s{.*/}{}r, arguments => \@ARGV, pid => $$ };
socket(my $worker, AF_UNIX, SOCK_STREAM, 0) or die "$!\n";
connect($worker, pack_sockaddr_un('/run/oracle/socket')) or die "$!\n";
syswrite($worker, encode_json($request) . "\n");
exit(decode_json(readline($worker))->{status});
