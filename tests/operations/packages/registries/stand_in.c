/* Stands in for the gateway in packages that need a static program, or one for another platform. */
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int main(int count, char **arguments) {
    if (count == 3 && strcmp(arguments[1], "man") == 0) {
        return chdir(arguments[2]) != 0 || fopen("oncewire.1", "w") == NULL;
    }
    puts("oncewire " VERSION " for " PLATFORM);
    return 0;
}
