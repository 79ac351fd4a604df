// To look up a name, a static program would load the modules that /etc/nsswitch.conf lists, such as `myhostname` or
// `systemd`. They crash it unless the system has the very C library that it was built with. So it keeps to those that
// are built in.

#include <nss.h>

__attribute__((constructor)) static void use_built_in_lookups(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
}
