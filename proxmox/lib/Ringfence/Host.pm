package Ringfence::Host;

# The files and programs of the Proxmox node.

use v5.36;

use Fcntl      qw(O_CREAT O_TRUNC O_WRONLY);
use IPC::Open3 qw(open3);

my $SECRETS        = '/etc/pve/priv/storage';
my $INITIATOR_FILE = '/etc/iscsi/initiatorname.iscsi';

# The content of a file, or undef if there is no such file.
sub read_file ($path) {
    open my $file, '<', $path or return $!{ENOENT} ? undef : die "cannot read $path: $!\n";
    my $text = do { local $/ = undef; <$file> };
    close $file;
    return $text;
}

# The name that Proxmox gives to QEMU and qemu-img on this node.
sub initiator () {
    my ($name) = ( read_file($INITIATOR_FILE) // q{} ) =~ /^\s*InitiatorName\s*=\s*([\w.:-]+)/amx;
    return $name // die "$INITIATOR_FILE has no InitiatorName; install open-iscsi on this node, and start iscsid once\n";
}

# A token without the blanks and line ends that are copied with it.
sub clean_token ($text) {
    my ($token) = ( $text // q{} ) =~ /\A\s*([[:graph:]]+)\s*\z/ax;
    return $token // die "give --password a token from 'ringfence token add NAME --role volumes'\n";
}

sub token ($storeid) {
    my $text = read_file("$SECRETS/$storeid.pw");
    die "storage '$storeid' has no token; set one with 'pvesm set $storeid --password TOKEN'\n" if !defined $text;
    return clean_token($text);
}

sub save_token ( $storeid, $token ) {
    mkdir $SECRETS or $!{EEXIST} or die "cannot create $SECRETS: $!\n";
    my ( $path, $new ) = ( "$SECRETS/$storeid.pw", "$SECRETS/$storeid.pw.$$" );
    sysopen my $file, $new, O_WRONLY | O_CREAT | O_TRUNC, oct 600 or die "cannot create $new: $!\n";
    print {$file} "$token\n" and close $file and rename $new, $path or die "cannot write $path: $!\n";
    return;
}

sub remove_token ($storeid) {
    unlink "$SECRETS/$storeid.pw" or $!{ENOENT} or die "cannot remove the token of storage '$storeid': $!\n";
    return;
}

# Runs a program without a shell. Returns whether it succeeded, and its output. Its errors are part of that with `with_errors`.
sub run ( $command, %options ) {
    my $errors = $options{with_errors} ? undef : '>&STDERR';
    my $pid    = open3( my $input, my $output, $errors, @{$command} );
    close $input;
    my $text = do { local $/ = undef; <$output> };
    waitpid $pid, 0;
    return ( $? == 0, $text // q{} );
}

1;
