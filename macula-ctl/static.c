// For name lookups, glibc loads the NSS modules listed in /etc/nsswitch.conf, such as `myhostname` or `systemd`. They
// crash a static program unless the system has the same glibc it was built with, so use only the built-in ones.

#include <nss.h>

__attribute__((constructor)) static void use_built_in_lookups(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
}
