// What a filter demands of single columns: its conjuncts that compare a column with a constant.
//
// Conjuncts of any other form are left out, so what is found here is necessary for a row to pass, not sufficient.
// Ownership: values are copies. Thread safety: pure functions.
#pragma once

#include "rows/key_codec.hpp"

#include <arrow/array/array_base.h>
#include <arrow/builder.h>
#include <arrow/compute/api_scalar.h>
#include <arrow/compute/expression.h>
#include <arrow/scalar.h>

#include <array>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace marble {

// `column` `op` `value`; op is one of ==, <, <=, >, >=, in, starts_with. `in` has `values`, not all null.
struct Conjunct {
  std::string column;
  std::string op;
  std::shared_ptr<arrow::Scalar> value;
  std::shared_ptr<arrow::Array> values;
};

class ConjunctFinder {
 public:
  static arrow::Status Find(const arrow::compute::Expression& filter, std::vector<Conjunct>* out) noexcept {
    return Guarded([&]() -> arrow::Status {
      Add(filter, 0, out);
      return arrow::Status::OK();
    });
  }

 private:
  static constexpr int kDepthMax = 1000;  // Filters come from strangers: deeper down they are left alone.

  struct Comparison {
    std::string_view function;
    const char* op;
    const char* turned;  // With the constant on the left.
  };
  static constexpr std::array<Comparison, 5> kComparisons{{{"equal", "==", "=="},
                                                           {"less", "<", ">"},
                                                           {"less_equal", "<=", ">="},
                                                           {"greater", ">", "<"},
                                                           {"greater_equal", ">=", "<="}}};

  static const std::string* NameOf(const arrow::compute::Expression& expression) {
    const arrow::FieldRef* ref = expression.field_ref();
    return ref == nullptr ? nullptr : ref->name();
  }

  static std::shared_ptr<arrow::Scalar> ValueOf(const arrow::compute::Expression& expression) {
    const arrow::Datum* datum = expression.literal();
    return datum == nullptr || !datum->is_scalar() || !datum->scalar()->is_valid ? nullptr : datum->scalar();
  }

  static bool IsNeverTrue(const arrow::compute::Expression& expression) {
    const arrow::Datum* datum = expression.literal();
    if (datum == nullptr || !datum->is_scalar()) return false;
    const arrow::Scalar& value = *datum->scalar();
    return !value.is_valid || (value.type->id() == arrow::Type::BOOL && !static_cast<const arrow::BooleanScalar&>(value).value);
  }

  // DataFusion writes a short `in` so: column == a or column == b.
  static bool IsOneOf(const arrow::compute::Expression& expression, int depth, std::string* column,
                      std::vector<std::shared_ptr<arrow::Scalar>>* values) {
    const auto* call = expression.call();
    if (call == nullptr || depth == kDepthMax || call->arguments.size() != 2) return false;
    if (call->function_name == "or_kleene" || call->function_name == "or") {
      return IsOneOf(call->arguments[0], depth + 1, column, values) &&
             IsOneOf(call->arguments[1], depth + 1, column, values);
    }
    const std::string* name = NameOf(call->arguments[0]);
    auto value = ValueOf(call->arguments[1]);
    if (call->function_name != "equal" || name == nullptr || value == nullptr) return false;
    if (!values->empty() && (*name != *column || !value->type->Equals(*values->front()->type))) return false;
    *column = *name;
    values->push_back(std::move(value));
    return true;
  }

  // Null where there is no such array.
  static std::shared_ptr<arrow::Array> ArrayOf(const std::vector<std::shared_ptr<arrow::Scalar>>& values) {
    const auto builder = arrow::MakeBuilder(values.front()->type);
    if (!builder.ok() || !(*builder)->AppendScalars(values).ok()) return nullptr;
    const auto array = (*builder)->Finish();
    return array.ok() ? *array : nullptr;
  }

  static void Add(const arrow::compute::Expression& expression, int depth, std::vector<Conjunct>* out) {
    const auto* call = expression.call();
    if (call == nullptr || depth == kDepthMax) return;
    const std::string& function = call->function_name;
    if (function == "and_kleene" || function == "and") {
      for (const auto& argument : call->arguments) Add(argument, depth + 1, out);
      return;
    }
    // DuckDB writes `in` so, for rows without a value: if_else(is_valid(column), is_in(column), null).
    if (function == "if_else" && call->arguments.size() == 3 && IsNeverTrue(call->arguments[2])) {
      Add(call->arguments[0], depth + 1, out);
      Add(call->arguments[1], depth + 1, out);
      return;
    }
    if (function == "or_kleene" || function == "or") {
      Conjunct either{{}, "in", nullptr, nullptr};
      std::vector<std::shared_ptr<arrow::Scalar>> values;
      if (IsOneOf(expression, depth, &either.column, &values) && (either.values = ArrayOf(values)) != nullptr) {
        out->push_back(std::move(either));
      }
      return;
    }
    for (const Comparison& comparison : kComparisons) {
      if (function != comparison.function || call->arguments.size() != 2) continue;
      for (const int left : {0, 1}) {
        const std::string* name = NameOf(call->arguments[static_cast<size_t>(left)]);
        auto value = ValueOf(call->arguments[static_cast<size_t>(1 - left)]);
        if (name == nullptr || value == nullptr) continue;
        out->push_back({*name, left == 0 ? comparison.op : comparison.turned, std::move(value), nullptr});
      }
      return;
    }
    if (call->arguments.size() != 1 || call->options == nullptr) return;
    const std::string* name = NameOf(call->arguments[0]);
    if (name == nullptr) return;
    // Whoever makes an expression by hand may give any function any options.
    const std::string_view options_type = call->options->type_name();
    if (function == "is_in" && options_type == arrow::compute::SetLookupOptions::kTypeName) {
      const auto& options = static_cast<const arrow::compute::SetLookupOptions&>(*call->options);
      if (!options.value_set.is_array()) return;
      out->push_back({*name, "in", nullptr, options.value_set.make_array()});
    } else if (function == "starts_with" && options_type == arrow::compute::MatchSubstringOptions::kTypeName) {
      const auto& options = static_cast<const arrow::compute::MatchSubstringOptions&>(*call->options);
      if (options.ignore_case) return;
      out->push_back({*name, "starts_with", std::make_shared<arrow::StringScalar>(options.pattern), nullptr});
    }
  }
};

}  // namespace marble
