// Linked into the static programs. A static glibc would load the modules that the host's /etc/nsswitch.conf names (mdns,
// myhostname, resolve, sss). These are built for the host's glibc and can crash another one. `files` and `dns` are built in.
#include <features.h>
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "static programs need glibc 2.34 or newer to resolve names; build them on Debian 12, Ubuntu 22.04 or a newer system"
#endif

__attribute__((constructor)) static void use_built_in_modules(void) {
  __nss_configure_lookup("hosts", "files dns");
  __nss_configure_lookup("passwd", "files");
}
