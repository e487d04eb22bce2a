// Restricts the static binaries to glibc's built-in NSS modules, `files` and `dns`. Otherwise, glibc would load the
// modules listed in the host's /etc/nsswitch.conf (mdns, myhostname, resolve, sss). Those are built for the host's
// glibc version, and can crash a binary that contains a different one.
#include <features.h>
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "static programs need glibc 2.34 or newer to resolve names; build them on Debian 12, Ubuntu 22.04 or a newer system"
#endif

__attribute__((constructor)) static void use_built_in_modules(void) {
  __nss_configure_lookup("hosts", "files dns");
  __nss_configure_lookup("passwd", "files");
}
