//! Generation of RSA keys, which ring can use but not make.

use crate::der;
use crypto_bigint::{BoxedUint, ConcatenatingMul, Lcm, NonZero, Resize};
use crypto_primes::{Flavor, hazmat::SmallFactorsSieve, is_prime};
use ring::rand::{SecureRandom, SystemRandom};

const PRIME_BITS: u32 = 1024;
const PUBLIC_EXPONENT: u32 = 65_537;

/// Returns a 2048-bit key in PKCS #1, or `None` if the system's random number generator fails.
pub(super) fn generate() -> Option<Vec<u8>> {
    loop {
        if let Some(key) = encode(prime()?, prime()?) {
            return Some(key);
        }
    }
}

fn prime() -> Option<BoxedUint> {
    loop {
        let mut start = [0; PRIME_BITS as usize / 8];
        SystemRandom::new().fill(&mut start).ok()?;
        // With the top two bits set, the product of two primes has the full length.
        start[0] |= 0xc0;
        let start = BoxedUint::from_be_slice_truncated(&start, PRIME_BITS);
        let mut sieve = SmallFactorsSieve::new(start, PRIME_BITS.try_into().ok()?, false).ok()?;
        if let Some(prime) = sieve.find(|candidate| is_prime(Flavor::Any, candidate)) {
            return Some(prime);
        }
    }
}

/// Returns the RSAPrivateKey of RFC 8017, A.1.2, unless the primes are equal or the public exponent
/// has no inverse for them.
fn encode(p: BoxedUint, q: BoxedUint) -> Option<Vec<u8>> {
    let modulus = |n: &BoxedUint| -> Option<NonZero<BoxedUint>> { n.to_nz().into() };
    let invert = |n: &BoxedUint, m: &BoxedUint| -> Option<BoxedUint> {
        n.resize(m.bits_precision()).invert_mod(&modulus(m)?).into()
    };
    let [below_p, below_q] = [&p, &q].map(|prime| prime.wrapping_sub(BoxedUint::one()));
    let (n, e) = (p.concatenating_mul(&q), BoxedUint::from(PUBLIC_EXPONENT));
    let d = invert(&e, &below_p.lcm(&below_q))?;
    let (dp, dq) = (d.rem(&modulus(&below_p)?), d.rem(&modulus(&below_q)?));
    let coefficient = invert(&q.rem(&modulus(&p)?), &p)?;
    let fields = [BoxedUint::zero(), n, e, d, p, q, dp, dq, coefficient];
    Some(der::integers(&fields.map(|field| field.to_be_bytes())))
}
