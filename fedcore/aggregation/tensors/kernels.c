/* Inner loops of the exact mean for float32, of masks and of boosted trees, each in one pass. Their callers can do the same in numpy.
 *
 * Build without contraction (-ffp-contract=off): a fused multiply-add rounds once where numpy rounds twice.
 */
#include <stdint.h>
#include <string.h>

#if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "safetensors files are little-endian, and this code does not convert them"
#endif

/* One variant of each function per CPU generation, selected when the library is loaded. */
#ifndef WIDEST
#if defined(__x86_64__) && defined(__GLIBC__) && defined(__GNUC__) && __GNUC__ >= 12 && !defined(__clang__)
#define WIDEST __attribute__((target_clones("arch=x86-64-v4", "arch=x86-64-v3", "default")))
#else
#define WIDEST
#endif
#endif

#define INLINE inline __attribute__((always_inline))

enum { BLOCK = 64, NONE = 2047 }; /* BLOCK_VALUES and NO_EXPONENT in dtypes.py */

static const double FULL = 0x1p62;

static INLINE int64_t smaller(int64_t a, int64_t b) { return a < b ? a : b; }

static INLINE double double_of(uint64_t bits)
{
    double number;
    memcpy(&number, &bits, sizeof number);
    return number;
}

static INLINE double power_of_two(int exponent)
{
    return double_of((uint64_t)(exponent + 1023) << 52);
}

/* Values may be unaligned, because tensors are stored back to back. */
static INLINE float value_at(const char *values, int64_t i)
{
    float value;
    memcpy(&value, values + 4 * i, sizeof value);
    return value;
}

/* The next two functions exist because processors without AVX-512 convert between float64 and 64-bit integers one by one.
 *
 * Convert a whole number below 2**51 in magnitude. */
static INLINE uint64_t integer_of(double number)
{
    double shifted = number + 0x1.8p52;
    uint64_t bits;
    memcpy(&bits, &shifted, sizeof bits);
    return bits - 0x4338000000000000u;
}

/* Convert an integer, rounded half to even: 2**84 + 2**63 + upper half, and 2**52 + lower half, are exact. */
static INLINE double rounded(int64_t integer)
{
    uint64_t bits = (uint64_t)integer;
    double upper = double_of((bits >> 32 ^ 0x80000000u) | 0x4530000000000000u);
    double lower = double_of((bits & 0xffffffffu) | 0x4330000000000000u);
    return upper - 0x1.00000801p84 + lower;
}

/* The loops over one block are separate functions, so that the compiler unrolls them for whole blocks. `keep` is 0 if the memory of the sums
 * has numbers of an earlier round, else all bits. */
static INLINE void add_small(uint64_t *restrict sums, const char *restrict values, int64_t count, double factor, uint64_t keep, int shift)
{
    for (int64_t i = 0; i < count; i++)
        sums[i] = ((sums[i] & keep) << shift) + integer_of((double)value_at(values, i) * factor);
}

static INLINE void add_any(uint64_t *restrict sums, const char *restrict values, int64_t count, double factor, uint64_t keep, int shift)
{
    for (int64_t i = 0; i < count; i++)
        sums[i] = ((sums[i] & keep) << shift) + (uint64_t)(int64_t)((double)value_at(values, i) * factor);
}

static INLINE void divide(const int64_t *restrict sums, char *restrict means, int64_t count, double divisor)
{
    for (int64_t i = 0; i < count; i++) {
        float mean = (float)(rounded(sums[i]) / divisor);
        memcpy(means + 4 * i, &mean, sizeof mean);
    }
}

/* The smallest magnitude - 1, which makes 0 the largest, and the largest magnitude, as bits. */
static INLINE void find_extremes(const char *restrict bits, int64_t count, uint32_t *least, uint32_t *most)
{
    uint32_t lowest = UINT32_MAX, highest = 0;
    for (int64_t i = 0; i < count; i++) {
        uint32_t magnitude;
        memcpy(&magnitude, bits + 4 * i, sizeof magnitude);
        magnitude &= 0x7fffffffu;
        highest = magnitude > highest ? magnitude : highest;
        magnitude -= 1;
        lowest = magnitude < lowest ? magnitude : lowest;
    }
    *least = lowest;
    *most = highest;
}

/* Add samples * value to sums in units of 2**units[block]. low, high: exponents of the blocks of values. Write the numbers of the blocks
 * that do not fit into 64 bits to left, unchanged, and return how many there are. */
WIDEST int64_t fedcore_add_f32(uint64_t *restrict sums, int16_t *restrict units, double *restrict loads, const char *restrict values,
                               const int16_t *restrict low, const int16_t *restrict high, int64_t count, double samples,
                               int32_t *restrict left)
{
    int64_t refused = 0;
    for (int64_t block = 0, start = 0; start < count; block++, start += BLOCK) {
        uint64_t *restrict sum = sums + start;
        const char *restrict value = values + 4 * start;
        int64_t n = smaller(count - start, BLOCK);
        int unit = (int)smaller(units[block], low[block]);
        if (unit == NONE && high[block] != NONE) { /* nothing but zeros so far */
            memset(sum, 0, (size_t)n * sizeof *sum);
            continue;
        }
        double load = high[block] == -NONE ? 0.0 : samples * power_of_two(high[block]);
        double scale = power_of_two(-unit);
        if (high[block] == NONE || (loads[block] + load) * scale >= FULL) {
            left[refused++] = (int32_t)block;
            continue;
        }
        uint64_t keep = units[block] == NONE ? 0 : ~(uint64_t)0;
        int shift = keep ? units[block] - unit : 0;
        if (load * scale >= 0x1p51)
            add_any(sum, value, n, samples * scale, keep, shift);
        else if (n == BLOCK)
            add_small(sum, value, BLOCK, samples * scale, keep, shift);
        else
            add_small(sum, value, n, samples * scale, keep, shift);
        units[block] = (int16_t)unit;
        loads[block] += load;
    }
    return refused;
}

/* Divide the sums by all samples. */
WIDEST void fedcore_mean_f32(const int64_t *restrict sums, const int16_t *restrict units, char *restrict means, int64_t count,
                             double samples)
{
    for (int64_t block = 0, start = 0; start < count; block++, start += BLOCK) {
        double divisor = units[block] == NONE ? samples : samples * power_of_two(-units[block]);
        if (count - start >= BLOCK)
            divide(sums + start, means + 4 * start, BLOCK, divisor);
        else
            divide(sums + start, means + 4 * start, count - start, divisor);
    }
}

/* Lower low and raise high to the exponents of each block; the first one ends after `first` values. */
WIDEST void fedcore_exponents_f32(const char *restrict bits, int64_t count, int64_t first, int16_t *restrict low, int16_t *restrict high)
{
    for (int64_t start = 0, end = first; start < count; start = end, end += BLOCK, low++, high++) {
        uint32_t least, most;
        if (smaller(count, end) - start == BLOCK)
            find_extremes(bits + 4 * start, BLOCK, &least, &most);
        else
            find_extremes(bits + 4 * start, smaller(count, end) - start, &least, &most);
        if (most == 0)
            continue;
        int lowest = (int)((least + 1) >> 23), highest = (int)(most >> 23);
        *low = (int16_t)smaller(*low, (lowest ? lowest : 1) - 150);
        *high = (int16_t)-smaller(-*high, highest == 255 ? -NONE : 126 - (highest ? highest : 1));
    }
}

/* Ring elements (privacy/secure_aggregation/ring.py). Packed ones take 5 bytes each; the upper 3 bytes of unpacked ones are ignored. */
static INLINE void add_word40(uint64_t *words, const char *packed, int64_t i, int64_t subtract)
{
    uint32_t low;
    memcpy(&low, packed + 5 * i, sizeof low);
    uint64_t word = low | (uint64_t)(unsigned char)packed[5 * i + 4] << 32;
    words[i] += subtract ? -word : word;
}

/* Add or subtract packed ring elements. */
WIDEST void fedcore_add_words40(uint64_t *restrict words, const char *restrict packed, int64_t count, int64_t subtract)
{
    int64_t i = 0;
#if defined(__clang__) || __GNUC__ >= 12
    /* Four at a time. With 6 bytes before and after them, two lie in each half of a vector, within which bytes are cheap to move. */
    typedef char Bytes __attribute__((vector_size(32), aligned(1), may_alias));
    typedef uint64_t Four __attribute__((vector_size(32), aligned(1), may_alias));
    for (; i < smaller(count, 4); i++)
        add_word40(words, packed, i, subtract);
    for (; i + 6 <= count; i += 4) {
        Bytes near = *(const Bytes *)(packed + 5 * i - 6);
        Four four = (Four)__builtin_shufflevector(near, near, 6, 7, 8, 9, 10, 0, 0, 0, 11, 12, 13, 14, 15, 0, 0, 0,
                                                  16, 17, 18, 19, 20, 16, 16, 16, 21, 22, 23, 24, 25, 16, 16, 16);
        *(Four *)(words + i) += subtract ? -four : four;
    }
#endif
    for (; i < count; i++)
        add_word40(words, packed, i, subtract);
}

/* Every element except the last is written as 8 bytes, and the next one overwrites the excess. */
void fedcore_pack_words40(const uint64_t *restrict words, char *restrict packed, int64_t count)
{
    for (int64_t i = 0; i < count - 1; i++)
        memcpy(packed + 5 * i, words + i, sizeof *words);
    if (count > 0)
        memcpy(packed + 5 * (count - 1), words + count - 1, 5);
}

/* Set words to (after - before) * factor, rounded half to even; most * factor must be below 2**51. Return whether all changes are finite
 * and at most `most`; otherwise the output is undefined. */
WIDEST int64_t fedcore_terms_f32(uint64_t *restrict words, const char *before, const char *after, int64_t count, double factor, double most)
{
    int64_t fitting = 0;
    for (int64_t i = 0; i < count; i++) {
        double change = (double)value_at(after, i) - (double)value_at(before, i);
        fitting += __builtin_fabs(change) <= most;
        words[i] = integer_of(change * factor);
    }
    return fitting == count;
}

/* Boosted trees (models/boosting). The callers have validated the nodes, so that every index is in range and every path ends.
 *
 * Move each row from the node in `at` to its leaf. `features` has one column after the other. */
void fedcore_descend(int32_t *restrict at, const float *restrict features, int64_t rows, const int32_t *left, const int32_t *feature,
                     const float *threshold, const uint8_t *default_left, const uint8_t *by_category, const uint8_t *subset,
                     int64_t subset_bytes)
{
    for (int64_t row = 0; row < rows; row++) {
        int32_t node = at[row];
        while (left[node]) {
            float value = features[feature[node] * rows + row];
            int right = value >= threshold[node];
            if (value != value)
                right = !default_left[node];
            else if (by_category[node])
                right = value >= 0 && value < 8 * subset_bytes && subset[node * subset_bytes + ((int)value >> 3)] >> ((int)value & 7) & 1;
            node = left[node] + right;
        }
        at[row] = node;
    }
}

typedef uint64_t Pair __attribute__((vector_size(16), aligned(8), may_alias));

/* Add the gradient and Hessian of the given rows to their bins. `bins` has one row after the other; `firsts` is where each feature begins. */
void fedcore_add_histogram(Pair *restrict sums, const int64_t *restrict members, int64_t count, const Pair *restrict derivatives,
                           const uint16_t *restrict bins, const int64_t *restrict firsts, int64_t features)
{
    for (int64_t i = 0; i < count; i++) {
        int64_t ahead = members[smaller(i + 12, count - 1)];
        __builtin_prefetch(bins + ahead * features);
        __builtin_prefetch(bins + ahead * features + features - 1);
        __builtin_prefetch(derivatives + ahead);
        const uint16_t *own = bins + members[i] * features;
        Pair pair = derivatives[members[i]];
        for (int64_t column = 0; column < features; column++)
            sums[firsts[column] + own[column]] += pair;
    }
}
