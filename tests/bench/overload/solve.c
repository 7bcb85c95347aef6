// The proof of work of the browser challenge. challenge.py compiles and loads it.
#define OPENSSL_API_COMPAT 10101 // the EVP functions take twice as long for one block
#include <openssl/sha.h>
#include <stdint.h>
#include <string.h>

#define DIGITS_MAX 20

// Returns the first number for which the SHA-256 of `prefix` and the number starts with `bits` zero bits, up to 32.
uint64_t solve(const char *prefix, int bits) {
    SHA256_CTX start;
    SHA256_Init(&start);
    SHA256_Update(&start, prefix, strlen(prefix));
    for (uint64_t number = 0;; number++) {
        char digits[DIGITS_MAX];
        int first = DIGITS_MAX;
        uint64_t rest = number;
        do {
            digits[--first] = '0' + rest % 10;
            rest /= 10;
        } while (rest > 0);

        unsigned char hash[SHA256_DIGEST_LENGTH];
        SHA256_CTX context = start;
        SHA256_Update(&context, digits + first, DIGITS_MAX - first);
        SHA256_Final(hash, &context);
        uint64_t word = (uint64_t)hash[0] << 24 | hash[1] << 16 | hash[2] << 8 | hash[3];
        if (word >> (32 - bits) == 0) {
            return number;
        }
    }
}
