// A deliberate bug for LD_PRELOAD: a node does not sync the writes within its journal's files. A power loss must find that.
// The sync after a change of a file's size stays, so that only the disk's cache can lose the writes.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

// Returns the number of the journal file, or -1 for another file.
static int journal_number(int descriptor) {
    char link[64], target[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    const char *name = realpath(link, target) ? basename(target) : "";
    return strcmp(name, "journal.0") == 0 ? 0 : strcmp(name, "journal.1") == 0 ? 1 : -1;
}

int fdatasync(int descriptor) {
    static off_t synced_sizes[2];
    struct stat file;
    int number = journal_number(descriptor);
    if (number >= 0 && fstat(descriptor, &file) == 0) {
        if (file.st_size == synced_sizes[number]) return 0;
        synced_sizes[number] = file.st_size;
    }
    int (*real)(int) = dlsym(RTLD_NEXT, "fdatasync");
    return real(descriptor);
}
