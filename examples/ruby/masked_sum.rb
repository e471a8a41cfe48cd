# frozen_string_literal: true

# A member in FedCore's secure aggregation protocol, using Ruby's own OpenSSL. docs/reference/protocol.md in the repository has the formats.
# It has no roster and no persistent state, so it is protected against a curious coordinator, but not one that creates fake workers.

require "openssl"
require "securerandom"
require_relative "encoded_update"

# Generates keys for each update, and performs the protocol's steps.
class MaskedSum
  Refused = Class.new(StandardError)
  FORMAT = 4
  PRIME = 2**255 - 19
  # The DER prefixes of a 32-byte key (RFC 8410). This OpenSSL binding cannot read raw keys.
  X25519_PRIVATE, X25519_PUBLIC, ED25519_PUBLIC =
    %w[302e020100300506032b656e04220420 302a300506032b656e032100 302a300506032b6570032100].map { |text| [text].pack("H*") }

  def initialize(welcome)
    format = welcome["masking"].fetch("format", 1)
    demand(format == FORMAT, "the coordinator has version #{format} of secure aggregation, and this worker version #{FORMAT}")
    @run, @index, @workers = welcome.values_at("run_id", "index", "replicas")
    @terms = terms_of(welcome)
    @epochs = welcome["masking"]["max_epochs"]
    @colluding = [welcome["masking"]["colluding"], 1].max
    @fewest = [welcome["masking"]["minimum_cohort"], @colluding + 2].max
    @seed, @per_round = welcome["seed"], welcome["masking"].fetch("per_round", @workers)
    @identity = OpenSSL::PKey.generate_key("ED25519")
    @signed_round, @history = 0, {}
  end

  def keys? = !@offer.nil?
  def check_welcome(welcome) = demand(terms_of(welcome) == @terms, "the coordinator changed the job")
  def check_work(work) = demand(work["epochs"] == @epochs, "other_work")

  # Returns new public keys for an EncodedUpdate, and the members of an earlier sum from the same model, whose SHA-256 is `base`.
  def offer(round, base, update)
    demand(round > @signed_round, "second_sum")
    @round, @base, @update, @digest = round, base, update, nil
    @context = [@run, round, base, @terms]
    @secrets = %w[pair own encryption].to_h { |name| [name, 2**254 + 8 * SecureRandom.random_number(2**251)] }
    @scales = SecureRandom.bytes(32) + update.exponents.pack("s<*")
    keys = @secrets.keys.to_h { |name| [name, hex(private_key(name).public_to_der[-32..])] }
    keys.merge!("index" => @index, "scales" => sha256(@scales))
    @offer = keys.merge("signer" => "ed25519:#{[@identity.public_to_der[-32..]].pack('m0')}", "signature" => sign(keys_text(keys)))
    { "offer" => @offer, "members" => @history.fetch(base, []) }
  end

  # Checks the list of members, and returns signed, encrypted shares for each other member.
  def share(cohort)
    lines = cohort["members"].map { |one| one.values_at("index", "pair", "own", "encryption", "scales", "signer").join(" ") }
    digest = sha256(["fedcore cohort", *@context, cohort["threshold"], *lines].join("\n"))
    join(*cohort.values_at("members", "threshold")) unless @digest
    demand((@digest ||= digest) == digest, "second_cohort")
    encrypted_shares = others.sort_by { |one| one["index"] }.to_h do |one|
      cipher = share_cipher(:encrypt, one, @index, one["index"])
      [one["index"].to_s, hex(cipher.update(shares_for(one["index"]) + @scales) + cipher.final + cipher.auth_tag)]
    end
    { "encrypted_shares" => encrypted_shares, "shares_signature" => sign(["fedcore shares", @digest, @index, *encrypted_shares.map { |pair| pair.join(" ") }].join("\n")) }
  end

  # Returns the answer to the step "upload", and the masked update unless the answer is a complaint.
  def hide(encrypted_shares)
    received = others.to_h { |one| [one["index"].to_s, decrypt_share(one, encrypted_shares)] }
    invalid = received.select { |_, content| content.nil? }.keys
    return [{ "complaints" => invalid.to_h { |index| [index, sha256(encrypted_shares[index].to_s)] } }, nil] if invalid.any?

    exponents = [@update.exponents, *received.values.map { |content| content[96..].unpack("s<*") }].transpose.map(&:max)
    purpose = "mask #{@digest} #{sha256(exponents.pack('s<*'))}"
    keys = [[derive(raw(@secrets["own"]), purpose), 1], *others.map { |one| [common("pair", one, purpose), one["index"] <=> @index] }]
    streams = keys.map { |key, sign| [cipher("aes-256-ctr", :encrypt, key), sign] }
    masked = @update.each_element(exponents).map do |element, size|
      masks = streams.sum { |stream, sign| sign * hex(stream.update("\0" * size).reverse).to_i(16) }
      raw((element + masks) % 256**size, size)
    end
    [{ "cohort" => @digest, "exponents" => exponents }, masked.join]
  end

  # Signs the list of included members, at most one list per round.
  def agree(counted)
    text = sum_text(counted)
    demand(text == @signed || @round > @signed_round, "second_sum")
    demand(members.select { |one| counted.include?(one["index"]) }.uniq { |one| one["signer"] }.size >= @fewest, "small_sum")
    demand((@history[@base] ||= counted.sort) == counted.sort, "other_members")
    @signed, @signed_round = text, @round
    sign(text)
  end

  # Returns one share per member: of its self-mask secret if it is included, otherwise of its pairwise secret.
  def open(counted, signatures, encrypted_shares)
    demand(members.count { |one| signed?(one, signatures[one["index"].to_s], sum_text(counted)) } >= @threshold, "unsigned_sum")
    agree(counted)
    members.to_h do |one|
      both = one["index"] == @index ? shares_for(@index) : decrypt_share(one, encrypted_shares)
      [one["index"].to_s, both && hex(both[counted.include?(one["index"]) ? 32 : 0, 32])]
    end.compact
  end

  private

  def terms_of(welcome) = hash_terms(welcome.except("session", "index", "heartbeat_seconds", "inline_limit_bytes", "resumable_uploads"))

  def hash_terms(value)
    sha256(
      case value
      when Hash then "struct #{value.sort.flatten(1).map { |one| hash_terms(one) }.join}"
      when Array then "array #{value.map { |one| hash_terms(one) }.join}"
      when true, false then "boolean #{value ? 1 : 0}"
      when Integer then "int #{value}"
      when Float then "double #{hex([value].pack('G'))}"
      else "string #{value}"
      end
    )
  end

  def own_group
    left = (0...@workers).to_a
    order = (@workers - 1).downto(0).map do |last|
      position = (OpenSSL::Digest.digest("SHA256", "draw:#{@seed}:#{@round}:#{last}").unpack1("N") >> 1) % (last + 1)
      left[position].tap { left[position] = left[last] }
    end
    sample = order.each_slice(@per_round).find { |one| one.include?(@index) }.sort
    groups = (sample.size + 31) / 32
    sample.select.with_index { |_, position| position % groups == sample.index(@index) % groups }
  end

  def join(members, threshold)
    demand(members.any? { |one| one.slice(*@offer.keys) == @offer }, "old_cohort")
    earlier = @history[@base]
    demand(earlier.nil? || (earlier == members.map { |one| one["index"] }.sort && threshold == members.size), "other_members")
    known = members.all? { |one| signed?(one, one["signature"], keys_text(one)) }
    demand(known && members.uniq { |one| one["index"] } == members, "unknown_key")
    group = own_group
    demand(members.all? { |one| group.include?(one["index"]) }, "other_group")
    slots = members.map { |one| one["signer"] }.tally.values
    demand(slots.size >= @fewest && threshold.between?((group.size + slots.max(@colluding).sum) / 2 + 1, members.size), "small_cohort")
    @members, @threshold = members, threshold
    @polynomials = %w[pair own].map { |name| [*Array.new(threshold - 1) { SecureRandom.random_number(PRIME) }, @secrets[name]] }
  end

  def members = demand(@digest, "old_cohort") && @members
  def others = members.reject { |one| one["index"] == @index }
  def shares_for(index) = @polynomials.map { |all| raw(all.reduce { |value, one| (value * (index + 1) + one) % PRIME }) }.join

  # Returns the two shares, the salt and the exponents of a member, or nil if they are invalid.
  def decrypt_share(sender, encrypted_shares)
    share = [encrypted_shares[sender["index"].to_s].to_s].pack("H*")
    return unless share.bytesize == 80 + @scales.bytesize

    cipher = share_cipher(:decrypt, sender, sender["index"], @index)
    cipher.auth_tag = share[-16..]
    content = cipher.update(share[...-16]) + cipher.final
    content if sha256(content[64..]) == sender["scales"]
  rescue OpenSSL::Cipher::CipherError
    nil
  end

  def share_cipher(way, other, from, to) = cipher("chacha20-poly1305", way, common("encryption", other, "encryption #{@digest} #{from} #{to}"))

  # Each key encrypts only one message, so the nonce is zero.
  def cipher(name, way, key)
    OpenSSL::Cipher.new(name).public_send(way).tap { |made| made.key, made.iv = key, "\0" * made.iv_len }
  end

  def signed?(member, signature, text)
    key = OpenSSL::PKey.read(ED25519_PUBLIC + member["signer"].delete_prefix("ed25519:").unpack1("m"))
    !signature.nil? && key.verify(nil, signature.tr("-_", "+/").unpack1("m"), text)
  end

  def common(name, other, purpose) = derive(private_key(name).derive(OpenSSL::PKey.read(X25519_PUBLIC + [other[name]].pack("H*"))), purpose)
  def derive(secret, purpose) = OpenSSL::KDF.hkdf(secret, salt: "", info: "fedcore #{purpose}", length: 32, hash: "SHA256")
  def private_key(name) = OpenSSL::PKey.read(X25519_PRIVATE + raw(@secrets[name]))
  def sign(text) = [@identity.sign(nil, text)].pack("m0").tr("+/", "-_")
  def keys_text(keys) = ["fedcore keys", *@context, *keys.values_at("index", "pair", "own", "encryption", "scales")].join("\n")
  def sum_text(counted) = "fedcore sum\n#{@digest}\n#{counted.sort.join(',')}"
  def raw(number, size = 32) = [number.to_s(16).rjust(2 * size, "0")].pack("H*").reverse
  def sha256(bytes) = OpenSSL::Digest.hexdigest("SHA256", bytes)
  def hex(bytes) = bytes.unpack1("H*")
  def demand(condition, lie) = condition || raise(Refused, lie)
end
