package PVE::Storage;

# Stands in for the storage configuration of Proxmox. The tests write it as JSON.

use v5.36;

use JSON qw(decode_json);

use Ringfence::Host;

sub config () {
    return { ids => decode_json( Ringfence::Host::read_file("$ENV{TEST_FOLDER}/storage.json") ) };
}

1;
