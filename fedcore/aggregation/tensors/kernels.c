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

/* Lower low and raise high to the exponents of each block. */
WIDEST void fedcore_exponents_f32(const char *restrict bits, int64_t count, int16_t *restrict low, int16_t *restrict high)
{
    for (int64_t start = 0, end = BLOCK; start < count; start = end, end += BLOCK, low++, high++) {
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

/* The same for int64. */
WIDEST void fedcore_exponents_i64(const char *restrict bits, int64_t count, int16_t *restrict low, int16_t *restrict high)
{
    for (int64_t start = 0, end = BLOCK; start < count; start = end, end += BLOCK, low++, high++) {
        uint64_t most = 0;
        for (int64_t i = start; i < smaller(count, end); i++) {
            uint64_t value;
            memcpy(&value, bits + 8 * i, sizeof value);
            value = value >> 63 ? -value : value;
            most = value > most ? value : most;
        }
        if (most == 0)
            continue;
        double rounded = (double)most;
        memcpy(&most, &rounded, sizeof most);
        *low = (int16_t)smaller(*low, 0);
        *high = (int16_t)-smaller(-*high, 1022 - (int64_t)(most >> 52));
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

WIDEST void fedcore_add_words32(uint64_t *restrict words, const char *restrict packed, int64_t count, int64_t subtract)
{
    for (int64_t i = 0; i < count; i++) {
        uint32_t word;
        memcpy(&word, packed + 4 * i, sizeof word);
        words[i] += subtract ? -(uint64_t)word : word;
    }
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

/* Exact elements consist of `digits` words of 32 bits, the least significant first.
 *
 * Set words to weight * value, in units of the smallest positive value, without propagating carries. The values are floats of `size` bytes.
 * Infinity and NaN become `constant` in the last digit. */
void fedcore_exact_terms(int64_t *restrict words, const char *restrict values, int64_t count, int64_t size, int64_t mantissa_bits,
                         int64_t weight, int64_t digits, int64_t constant)
{
    const uint64_t sign = (uint64_t)1 << (8 * size - 1), infinity = sign - ((uint64_t)1 << mantissa_bits);
    memset(words, 0, (size_t)(count * digits) * sizeof *words);
    for (int64_t i = 0; i < count; i++, words += digits) {
        uint64_t bits = 0;
        if (size == 2)
            memcpy(&bits, values + 2 * i, 2);
        else if (size == 4)
            memcpy(&bits, values + 4 * i, 4);
        else
            memcpy(&bits, values + 8 * i, 8);
        uint64_t magnitude = bits & (sign - 1), exponent = magnitude >> mantissa_bits, shift = exponent - (exponent > 0);
        if (magnitude >= infinity) {
            words[digits - 1] = constant;
            continue;
        }
        magnitude -= shift << mantissa_bits; /* leaves the implicit bit of a normal number */
        int64_t factor = weight * (1 - 2 * (int64_t)(bits >> (8 * size - 1))), *own = words + (shift >> 5);
        uint64_t rest = magnitude >> (32 - (shift & 31));
        own[0] = (int64_t)(uint32_t)(magnitude << (shift & 31)) * factor;
        own[1] = (int64_t)(uint32_t)rest * factor;
        own[2] = (int64_t)(rest >> 32) * factor;
    }
}

static INLINE void carry(const int64_t *restrict words, char *restrict packed, int64_t count, int64_t digits)
{
    for (int64_t start = 0; start < count; start += digits) {
        int64_t sum = 0;
#pragma GCC unroll 10
        for (int64_t i = 0; i < digits; i++) {
            sum = (sum >> 32) + words[start + i];
            memcpy(packed + 4 * (start + i), &sum, 4);
        }
    }
}

enum { F32_DIGITS = 10, SUM_DIGITS = 3 }; /* the common cases, for which the loop is unrolled */

/* Propagate the carries of exact elements, and write 4 bytes for each digit. */
void fedcore_pack_digits(const int64_t *restrict words, char *restrict packed, int64_t count, int64_t digits)
{
    if (digits == F32_DIGITS)
        carry(words, packed, count, F32_DIGITS);
    else if (digits == SUM_DIGITS)
        carry(words, packed, count, SUM_DIGITS);
    else
        carry(words, packed, count, digits);
}

/* Write each int64 as three signed digits. */
WIDEST void fedcore_summed_terms(int64_t *restrict words, const char *restrict values, int64_t count)
{
    for (int64_t i = 0; i < count; i++, words += SUM_DIGITS) {
        int64_t value;
        memcpy(&value, values + 8 * i, sizeof value);
        words[0] = (uint32_t)value;
        words[1] = value >> 32;
        words[2] = 0;
    }
}

/* The reverse, after any number of additions. Return whether all sums fit. */
WIDEST int64_t fedcore_summed_values(uint64_t *restrict values, const int64_t *restrict words, int64_t count)
{
    uint32_t excess = 0;
    for (int64_t i = 0; i < count; i++, words += SUM_DIGITS) {
        int64_t middle = words[1] + (words[0] >> 32), top = words[2] + (middle >> 32);
        values[i] = (uint32_t)words[0] | (uint64_t)middle << 32;
        excess |= (uint32_t)top + (uint32_t)(values[i] >> 63);
    }
    return !excess;
}

/* Express each block of exact elements as integers of 62 bits times 2**shifts[block], with a shift of at most `max_shift`. Write the numbers
 * of the blocks for which that is impossible, or that have an element beyond `max_bits`, to left; return how many there are. */
int64_t fedcore_narrow(const int64_t *restrict words, int64_t count, int64_t digits, int64_t max_shift, int64_t max_bits,
                       int64_t *restrict integers, int64_t *restrict shifts, int32_t *restrict left)
{
    int64_t refused = 0;
    for (int64_t block = 0, start = 0; start < count; block++, start += BLOCK) {
        int64_t n = smaller(count - start, BLOCK), low = smaller(max_shift, 32 * (digits - 2)), high = 0;
        uint32_t elements[BLOCK * digits];
        fedcore_pack_digits(words + start * digits, (char *)elements, n * digits, digits);
        for (int64_t digit = 0; digit < digits; digit++) {
            uint32_t set = 0, significant = 0;
            for (const uint32_t *own = elements; own < elements + n * digits; own += digits) {
                set |= own[digit];
                significant |= own[digit] ^ (uint32_t)((int32_t)own[digits - 1] >> 31);
            }
            low = set ? smaller(low, 32 * digit + __builtin_ctz(set)) : low;
            high = significant ? 32 * digit + 32 - __builtin_clz(significant) : high;
        }
        if (high > max_bits || high - low > 61) {
            left[refused++] = (int32_t)block;
            continue;
        }
        int64_t first = low >> 5, bits = low & 31, third = smaller(first + 2, digits - 1);
        for (int64_t i = 0; i < n; i++) {
            const uint32_t *own = elements + i * digits;
            uint64_t word = own[first] | (uint64_t)own[first + 1] << 32;
            integers[start + i] = (int64_t)(word >> bits | (uint64_t)own[third] << 32 << (31 - bits) << 1);
        }
        shifts[block] = low;
    }
    return refused;
}

/* Boosted trees (analyses/boosting).
 *
 * Divide a node's rows by their values in a column: those that go left fill `sides` from its start, and the others from its end. Return how
 * many go left. */
WIDEST int64_t fedcore_split_rows(const int32_t *restrict rows, int64_t count, const float *restrict values, float threshold,
                                  int64_t missing_right, int32_t *restrict sides)
{
    int64_t gone = 0;
    for (int64_t start = 0; start < count; start += 4 * BLOCK) {
        int64_t n = smaller(count - start, 4 * BLOCK);
        int32_t right[4 * BLOCK]; /* a pass of its own, so that no store waits for a cache miss */
        for (int64_t i = 0; i < n; i++) {
            float value = values[rows[start + i]];
            right[i] = missing_right ? (value >= threshold) | (value != value) : value >= threshold;
        }
        for (int64_t i = 0; i < n; i++) {
            sides[start + i - gone] = sides[count - 1 - gone] = rows[start + i];
            gone += right[i];
        }
    }
    return count - gone;
}

/* Write to every `stride`-th bin how many of the `count` ascending edges a value has reached, or count + 1 for NaN. `edges` is padded with NaN
 * to `size` entries, a power of two. */
WIDEST void fedcore_find_bins(uint16_t *restrict bins, int64_t stride, const float *restrict values, int64_t rows,
                              const float *restrict edges, int32_t count, int32_t size)
{
    for (int64_t start = 0; start < rows; start += BLOCK) { /* many searches at once, since each step waits for the previous one */
        int32_t found[BLOCK] = {0};
        int64_t n = smaller(rows - start, BLOCK);
        for (int32_t step = size / 2; step; step /= 2)
            for (int64_t i = 0; i < n; i++)
                found[i] += step & -(values[start + i] >= edges[found[i] + step - 1]);
        for (int64_t i = 0; i < n; i++)
            bins[(start + i) * stride] = (uint16_t)(values[start + i] != values[start + i] ? count + 1 : found[i]);
    }
}

/* Write to every other entry of `steps` the nearest multiple of a unit, up to 2**62. NaN becomes 0. */
WIDEST void fedcore_quantize(int64_t *restrict steps, const double *restrict values, int64_t count, double unit)
{
    for (int64_t i = 0; i < count; i++) {
        double step = __builtin_rint(values[i] / unit);
        steps[2 * i] = (int64_t)(__builtin_fabs(step) <= FULL ? step : step != step ? 0 : __builtin_copysign(FULL, step));
    }
}

typedef uint64_t Pair __attribute__((vector_size(16), aligned(8), may_alias));

/* Add the gradient and Hessian of the given rows to their bins. `bins` has one row after the other; `firsts` is where each feature begins. */
void fedcore_add_histogram(Pair *restrict sums, const int32_t *restrict members, int64_t count, const Pair *restrict derivatives,
                           const uint16_t *restrict bins, const int64_t *restrict firsts, int64_t features)
{
    for (int64_t i = 0; i < count; i++) {
        int64_t ahead = members[smaller(i + 24, count - 1)];
        __builtin_prefetch(bins + ahead * features);
        __builtin_prefetch(bins + ahead * features + features - 1);
        __builtin_prefetch(derivatives + ahead);
        const uint16_t *own = bins + (int64_t)members[i] * features;
        Pair pair = derivatives[members[i]];
        int64_t column = 0;
        for (; column + 4 <= features; column += 4) { /* features share no bin, so no load has to wait for a store */
            Pair *cells[4], before[4];
            for (int k = 0; k < 4; k++) {
                cells[k] = sums + firsts[column + k] + own[column + k];
                before[k] = *cells[k];
            }
            for (int k = 0; k < 4; k++)
                *cells[k] = before[k] + pair;
        }
        for (; column < features; column++)
            sums[firsts[column] + own[column]] += pair;
    }
}

static INLINE double score(uint64_t gradients, uint64_t hessians, const double *limits)
{
    double gradient = rounded((int64_t)gradients) * limits[0], hessian = rounded((int64_t)hessians) * limits[1];
    double gain = gradient / (hessian + limits[2]) * gradient;
    uint64_t bits, enough = -(uint64_t)(((int64_t)hessians > 0) & (hessian >= limits[3]));
    memcpy(&bits, &gain, sizeof bits);
    return double_of((bits & enough) | (0xfff0000000000000u & ~enough)); /* else minus infinity; a branch would prevent vectorization */
}

/* Return the first of the best candidate splits (split_candidates.py) and store its gain, or return -1 if none exceeds `*gain`. `below` receives the
 * running sums of the bins. `limits` has the units of gradient and Hessian, the penalty, and the smallest Hessian. */
WIDEST int64_t fedcore_best_split(double *restrict gain, Pair *restrict below, const Pair *restrict histogram, const uint64_t *restrict total,
                                  const int64_t *restrict candidates, const double *restrict limits, int64_t bins, int64_t count)
{
    const int64_t *starts = candidates, *stops = starts + count, *missing = stops + count;
    double parent = score(total[0], total[1], limits), best = *gain;
    int64_t chosen = -1;
    Pair sum = below[0] = (Pair){0, 0};
    for (int64_t i = 0; i < bins; i++)
        below[i + 1] = sum += histogram[i];
    below[bins + 1] = sum;
    for (int64_t start = 0; start < count && parent >= 0; start += BLOCK) {
        int64_t n = smaller(count - start, BLOCK);
        uint64_t gradients[BLOCK], hessians[BLOCK];
        double gains[BLOCK];
        for (int64_t i = 0, k = start; i < n; i++, k++) {
            Pair right = below[stops[k]] - below[starts[k]] + below[missing[k] + 1] - below[missing[k]];
            gradients[i] = right[0];
            hessians[i] = right[1];
        }
        for (int64_t i = 0; i < n; i++)
            gains[i] = score(total[0] - gradients[i], total[1] - hessians[i], limits) + score(gradients[i], hessians[i], limits) - parent;
        for (int64_t i = 0; i < n; i++)
            if (__builtin_expect(gains[i] > best, 0)) {
                best = gains[i];
                chosen = start + i;
            }
    }
    *gain = best;
    return chosen;
}
