# A third party's storage plugin, with keys that no table of ours knows. It stores in a directory.
package Vendor;

use strict;
use warnings;

use PVE::Storage::Plugin;

# DirPlugin would load PVE::Storage, which then accepts no more plugins.
use parent -norequire, qw(PVE::Storage::DirPlugin PVE::Storage::Plugin);

sub type { 'vendor' }
sub plugindata { { content => [({ images => 1, rootdir => 1 }) x 2], format => [{ raw => 1 }, 'raw'] } }
sub api { PVE::Storage::APIVER() }

sub properties {
    return { map { $_ => { description => 'Logs in to the appliance.', type => 'string' } } qw(token x-auth) };
}

sub options {
    return { PVE::Storage::DirPlugin::options()->%*, token => { optional => 1 }, 'x-auth' => { optional => 1 } };
}

__PACKAGE__->register();

1;
