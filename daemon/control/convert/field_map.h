// Copies between one of the daemon's structs and its protobuf message, from a single list of their
// fields. Pure, any thread.
//
//   WEIGHTMESH_MAP(Order, v1::Order, FIELD(id), FIELD(run_id, kBytesMax), FIELD_AT(age, age_ms))
//
// defines both Encode<v1::Order>(order) and Decode<Order>(proto). FIELD names a member and a field
// alike, and FIELD_AT gives the member first. The types decide how a value is converted:
//
// - A duration is in microseconds if the field's name ends with _us, and otherwise in milliseconds.
// - An id or a number that meets a string is written in hexadecimal.
// - A nested struct needs a map of its own, and is left out if it equals its default.
// - A round above kRoundMax and an unknown value of an enum are errors.
//
// A further argument is a limit, to which Decode cuts a list, a number or a duration. A text is cut
// in both directions, and loses its unprintable characters. With kByHand, Decode skips the field.
#pragma once

#include <google/protobuf/generated_enum_util.h>
#include <google/protobuf/message.h>

#include <algorithm>
#include <concepts>
#include <cstring>
#include <optional>
#include <ranges>
#include <string>
#include <type_traits>

#include "absl/strings/match.h"
#include "absl/time/time.h"
#include "daemon/control/convert/field_checks.h"
#include "daemon/core/messages/pace.h"
#include "daemon/core/messages/run_config.h"
#include "proto/protocol_version.h"

// `it` is the struct, and `io` a FieldWriter or a FieldReader. Only the accessors that suit the
// field's type are ever instantiated.
#define WEIGHTMESH_MAP(Struct, Proto, ...)                                                     \
  void MapFields(weightmesh::ConstOrNot<Struct> auto& it, const Proto* /*proto*/, auto&& io) { \
    (__VA_ARGS__);                                                                             \
  }
#define FIELD_AT(member, name, ...)                                                            \
  io.Field(                                                                                    \
      #name, it.member, weightmesh::Accessors {                                                \
        [](auto& p) -> decltype(auto) { return p.name(); },                                    \
            [](auto& p, const auto& value) { p.set_##name(value); },                           \
            [](auto& p) { return p.mutable_##name(); }, [](auto& p) { return p.has_##name(); } \
      } __VA_OPT__(, ) __VA_ARGS__)
#define FIELD(name, ...) FIELD_AT(name, name, __VA_ARGS__)

namespace weightmesh {

template <typename T, typename Struct>
concept ConstOrNot = std::same_as<std::remove_const_t<T>, Struct>;
template <typename T>
concept IsMessage = std::derived_from<T, google::protobuf::Message>;
template <typename T>
concept IsOptional = std::same_as<T, std::optional<typename T::value_type>>;
template <typename T>
concept IsList = std::ranges::sized_range<T> && !std::same_as<T, std::string> && !IsOptional<T>;

template <typename Get, typename Set, typename Mutable, typename Has>
struct Accessors {
  Get get;
  Set set;
  Mutable get_mutable;
  Has has;
};

inline constexpr struct ByHand {
} kByHand;

// An id as text, as MeshService shows it; empty for zero.
template <typename Tag>
std::string IdText(const Id128<Tag>& id) {
  return id.IsZero() ? "" : id.ToString();
}

// CleanText appends an ellipsis to a text that it truncates. That must fit the limit, too, or the
// next daemon would truncate the text again.
inline std::string CutText(const std::string& text, size_t bytes_max) {
  return CleanText(text, text.size() <= bytes_max ? bytes_max : bytes_max - std::strlen("…"));
}

inline absl::Duration UnitOf(absl::string_view name) {
  return absl::EndsWith(name, "_us") ? absl::Microseconds(1) : absl::Milliseconds(1);
}

template <typename Proto, typename Struct>
Proto Encode(const Struct& from);

template <typename Proto>
struct FieldWriter {
  template <typename T, typename... Limit>
  void Field(absl::string_view name, const T& value, const auto& field, Limit... limit) {
    using Wire = std::remove_cvref_t<decltype(field.get(proto))>;
    if constexpr (IsList<Wire>) {
      for (const auto& each : value)
        *field.get_mutable(proto)->Add() = Convert<typename Wire::value_type>(name, each);
    } else if constexpr (IsOptional<T> && IsMessage<Wire>) {
      if (value.has_value()) *field.get_mutable(proto) = Encode<Wire>(*value);
    } else if constexpr (IsOptional<T>) {
      if (value.has_value()) field.set(proto, *value);
    } else if constexpr (IsMessage<Wire>) {
      if constexpr (std::equality_comparable<T>) {
        if (value == T{}) return;
      }
      *field.get_mutable(proto) = Encode<Wire>(value);
    } else if constexpr (std::same_as<T, std::string> && sizeof...(Limit) == 1) {
      field.set(proto, CutText(value, limit...));
    } else {
      field.set(proto, Convert<Wire>(name, value));
    }
  }

  template <typename Wire, typename T>
  static Wire Convert(absl::string_view name, const T& value) {
    if constexpr (IsMessage<Wire>) {
      return Encode<Wire>(value);
    } else if constexpr (std::same_as<T, absl::Duration> && std::floating_point<Wire>) {
      return absl::FDivDuration(value, UnitOf(name));
    } else if constexpr (std::same_as<T, absl::Duration>) {
      return std::max<int64_t>(0, value / UnitOf(name));
    } else if constexpr (requires { IdText(value); }) {
      return IdText(value);
    } else if constexpr (std::integral<T> && std::same_as<Wire, std::string>) {
      return absl::StrCat(absl::Hex(value, absl::kZeroPad16));
    } else {
      return static_cast<Wire>(value);
    }
  }

  Proto& proto;
};

template <typename Proto>
struct FieldReader {
  void Field(absl::string_view /*name*/, const auto& /*member*/, const auto& /*field*/, ByHand) {}

  template <typename T>
  void Field(absl::string_view name, T& member, const auto& field, std::regular auto... limit) {
    if constexpr (IsOptional<T>) {
      if (field.has(proto)) Read(name, field.get(proto), member.emplace());
    } else if constexpr (IsMessage<std::remove_cvref_t<decltype(field.get(proto))>>) {
      if (field.has(proto)) Read(name, field.get(proto), member);
    } else {
      Read(name, field.get(proto), member, limit...);
    }
  }

  template <typename Wire, typename T>
  void Read(absl::string_view name, const Wire& wire, T& value, auto... limit) {
    if constexpr (IsMessage<Wire>) {
      MapFields(value, &wire, FieldReader<Wire>{wire, status});
    } else if constexpr (IsList<T>) {
      for (int k = 0; k < std::min({wire.size(), static_cast<int>(limit)...}); ++k) {
        typename T::value_type element{};
        Read(name, wire[k], element);
        value.insert(value.end(), std::move(element));
      }
    } else if constexpr (std::same_as<T, absl::Duration>) {
      const auto count = static_cast<int64_t>(std::min<uint64_t>(wire, INT64_MAX / 2));
      value = std::min({count * UnitOf(name), limit...});
    } else if constexpr (sizeof...(limit) == 1 && std::same_as<T, std::string>) {
      value = CutText(wire, limit...);
    } else if constexpr (sizeof...(limit) == 1 && std::floating_point<T>) {
      value = UpTo(limit..., wire);
    } else if constexpr (sizeof...(limit) == 1) {
      value = std::min<T>(wire, limit...);
    } else {
      value = static_cast<T>(wire);
      if constexpr (std::same_as<T, Round>) status.Update(CheckRound(name, wire, kRoundMax));
      if constexpr (google::protobuf::is_proto_enum<Wire>::value) {
        if (google::protobuf::GetEnumDescriptor<Wire>()->FindValueByNumber(wire) != nullptr) return;
        status.Update(Wrong(name, " is ", static_cast<int>(wire), ", which has no meaning"));
        value = T{};
      }
    }
  }

  const Proto& proto;
  absl::Status& status;
};

// A struct without a map needs a function ToProto.
template <typename Proto, typename Struct>
Proto Encode(const Struct& from) {
  Proto proto;
  if constexpr (requires { MapFields(from, &proto, FieldWriter<Proto>{proto}); }) {
    MapFields(from, &proto, FieldWriter<Proto>{proto});
    if constexpr (requires { proto.protocol_version(); })
      proto.set_protocol_version(kProtocolVersion);
  } else {
    proto = ToProto(from);
  }
  return proto;
}

// `status` receives the first error. Without it, a value of an enum that has no meaning becomes 0.
template <typename Struct, typename Proto>
Struct Decode(const Proto& proto, absl::Status* status = nullptr) {
  absl::Status ignored;
  Struct to{};
  MapFields(to, &proto, FieldReader<Proto>{proto, status != nullptr ? *status : ignored});
  return to;
}

}  // namespace weightmesh
