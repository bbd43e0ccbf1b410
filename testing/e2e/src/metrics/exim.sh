#!/bin/sh
# exim.sh MAILER FOLDER: sends mail through Debian's exim, with the restrictions of ringfence.service.
# FOLDER has exim's packages. Run it in new mount, network and process namespaces: it installs them there.
set -eu
mailer=$1
cd "$2"
# Nothing of this may reach the machine itself.
[ $$ = 1 ] || { echo "not in its own namespaces"; exit 1; }

for package in ./*.deb; do dpkg-deb -x "$package" files; done
for folder in etc usr var; do
    mkdir -p "files/$folder" "work/$folder"
    mount -t overlay overlay -o "lowerdir=/$folder,upperdir=$PWD/files/$folder,workdir=$PWD/work/$folder" "/$folder"
done
ip link set lo up
id Debian-exim >/dev/null 2>&1 || useradd --system --user-group Debian-exim
id alerted >/dev/null 2>&1 || useradd --system --home-dir / alerted
mkdir -p /etc/ringfence /var/spool/exim4 /var/log/exim4 /var/lib/exim4
chown Debian-exim: /var/spool/exim4 /var/log/exim4
echo 'root: alerted' >/etc/aliases
echo storage.example >/etc/mailname

# configure TYPE: as 'dpkg-reconfigure exim4-config' does.
configure() {
    printf '%s\n' "dc_eximconfig_configtype='$1'" "dc_other_hostnames='storage.example'" "dc_smarthost='127.0.0.2::2525'" \
        "dc_local_interfaces='127.0.0.1'" "dc_localdelivery='mail_spool'" "dc_use_split_config='false'" "dc_minimaldns='true'" \
        "CFILEMODE='644'" >/etc/exim4/update-exim4.conf.conf
    update-exim4.conf
}
# send RECIPIENT TEXT: as the daemon runs the mailer.
send() {
    echo "$1" >/etc/ringfence/mail
    (umask 077 && exec env -i PATH=/usr/sbin:/sbin:/usr/bin:/bin RINGFENCE_TEXT="$2" setpriv --no-new-privs "$mailer") 2>said
}
fail() {
    echo "$1"
    # A delivery in the background may be about to log its reason.
    sleep 1
    cat said /var/log/exim4/mainlog
    exit 1
}

configure local
send root "local mail" || fail "mail to root failed"
grep -qs "^Subject: local mail" /var/mail/alerted || fail "exit status 0, and the mail to root is not in the mailbox"
send admins@example.com "nowhere" && fail "exit status 0 for mail that this configuration cannot send"
grep -q "remote domains" said || fail "no reason for mail that cannot be sent"
[ "$(exim4 -bpc)" = 0 ] || fail "a mail or its bounce stays in the queue"

configure smarthost
send admins@example.com "early" && fail "exit status 0 while the mail server is down"
grep -q "refused" said || fail "no reason for a mail server that is down"
aiosmtpd -n -l 127.0.0.2:2525 -c aiosmtpd.handlers.Mailbox mails &
for _ in $(seq 600); do
    ss -Hltn | grep -q :2525 && break
    # The pace of this poll.
    sleep 0.1
done
send admins@example.com "remote mail" || fail "mail to the mail server failed"
exim4 -qff
[ "$(grep -h '^Subject' mails/new/*)" = "Subject: remote mail" ] || fail "the mail server did not get exactly the one mail"
