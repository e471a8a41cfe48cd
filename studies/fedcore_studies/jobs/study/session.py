"""`Study`: analyze the sites' tables from a notebook, a script or R."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from pydantic.alias_generators import to_camel

from fedcore._util.files.fingerprint import hash_file
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.runs import RUNS
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.jobs.places import Place
from fedcore.jobs.python_api.errors import RunError
from fedcore.protocol.run_files import MODEL, RESULTS
from fedcore.runs.stored_job import load_stored_job
from fedcore.spec import StudySpec
from fedcore.spec.loading import InvalidJobError, load_settings
from fedcore_studies.analyses.base.result import FIT_FILE
from fedcore_studies.analyses.study_report.jobs import UnansweredCall, describe_question, read_job
from fedcore_studies.analyses.study_report.page import write_study_report
from fedcore_studies.analyses.study_report.results import create_analysis, read_result
from fedcore_studies.analyses.validation.pooling import pool_folds
from fedcore_studies.jobs.interface import StudyBackend
from fedcore_studies.jobs.study.approval import wait_for_sites
from fedcore_studies.jobs.study.calls import StudyCall
from fedcore_studies.jobs.study.local_tables import check_tables, find_tables, list_inputs
from fedcore_studies.jobs.study.results import StudyFit, StudyResult
from fedcore_studies.jobs.validation import allows_calibration_plot, validation_task

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from fedcore.jobs.interface import PlaceName
    from fedcore.spec.sections.study import StudyTerms
    from fedcore_studies.analyses.base.result import AnalysisResult

_MODELS = {"gaussian": "linear", "binomial": "logistic", "poisson": "poisson"}


def _explain(error: JobError) -> str:
    # The job file to which the problems point is not the user's.
    problems = [f"{problem.field}: {problem.message}" for problem in error.problems]
    return "\n".join(problems) or error.message


@contextmanager
def _as_run_error() -> Iterator[None]:
    try:
        yield
    except JobError as error:
        raise RunError(_explain(error)) from None
    except (InvalidJobError, ValueError, OSError) as error:
        raise RunError(str(error)) from None


class Study:
    """Analyze the tables of several sites as one (docs/guides/study-session.md).

    Each analysis is a job. Repeating it returns the stored result, until the data or the codebook
    changes. A call raises `RunError` if it does not fit the codebook or the terms, or if a site
    refuses it.

    Parameters
    ----------
    file : str or Path, default "study.yaml"
        Has the codebook and, for real sites, the terms. Every call reads it again.
    on : {"local", "hub", "kubernetes"}, default "local"
        Where the jobs run.
    data : str, Path or mapping, optional
        For a local study: a folder whose tables are named after the sites, or each site's path.
    person : str, optional
        For a local study: the column that identifies people. Real sites name their own.
    rehearse : bool, default False
        For a local study: apply a site's default thresholds to each table, to see what real sites
        would refuse or withhold.
    namespace : str, optional
        On Kubernetes, if not the current one.

    Examples
    --------
    >>> import fedcore
    >>> study = fedcore_studies.Study("study.yaml", on="hub")  # doctest: +SKIP
    >>> study.glm("disease ~ age + sex", family="binomial").params  # doctest: +SKIP
    """

    @_as_run_error()
    def __init__(
        self,
        file: str | Path = "study.yaml",
        on: PlaceName = "local",
        *,
        data: str | Path | Mapping[str, str | Path] | None = None,
        person: str | None = None,
        rehearse: bool = False,
        namespace: str | None = None,
    ) -> None:
        if on == "local" and not data:
            raise RunError('a local study needs data; for real sites, pass on="hub"')
        if on != "local" and (data or person):
            raise RunError("sites have their own tables; leave out data and person")
        if on != "local" and rehearse:
            raise RunError("sites have their own thresholds; leave out rehearse")
        if on != "kubernetes" and namespace:
            raise RunError('namespace needs on="kubernetes"')
        self._file = Path(file).absolute()
        self._place = Place(on, namespace)
        self._data = data
        self._person = person
        self._rehearse = rehearse
        self._run_dirs: dict[str, Path] = {}
        """The latest answer to each question of this session."""
        self._unanswered: dict[str, UnansweredCall] = {}
        self._pooled: dict[Path, AnalysisResult] = {}
        self._read()

    @_as_run_error()
    def wait_for_approval(self) -> None:
        """Wait until the study's ``sites`` have approved it, and their tables fit the codebook.

        This is not a job, and no number about their rows leaves. It prints each site's state as it
        changes, and then how many jobs remain. Validation sites are asked too, but not waited for.
        The request stands until the study expires, even if you interrupt the call.

        A local study checks all its tables against the codebook.

        Raises
        ------
        RunError
            One of the ``sites`` declines or refuses, the study has expired, or a local table does
            not fit. The message names every such site.
        """
        study = self._read()
        messenger = TerminalMessenger()
        if self._data:
            assert study.codebook is not None
            needed = self._choose_sites(study, (), validates=False)
            check_tables(find_tables(self._data), needed, study.codebook, self._person)
            messenger.say("All tables fit the codebook.")
            return
        with self._place.connect(messenger) as backend:
            assert isinstance(backend, StudyBackend)
            wait_for_sites(backend, study, messenger)

    def table_one(
        self,
        variables: str | Sequence[str] | None = None,
        by: str | None = None,
        *,
        by_site: bool = False,
        baseline: str | None = None,
        weights: str | StudyFit | None = None,
        thresholds: Literal["site", "pooled"] | None = None,
        sites: str | Sequence[str] = (),
        title: str | None = None,
    ) -> StudyResult:
        """Describe the cohort with counts, means and approximate quartiles.

        Numbers have the units of the codebook. A figure that could reveal individuals is withheld,
        and one that lacks a site is marked (docs/guides/statistics.md).

        Parameters
        ----------
        variables : str or sequence of str, optional
            By default, all but free text.
        by : str, optional
            A variable with 2 to 8 categories, which get a column each and are compared by
            standardized mean differences. Rows that lack it are left out.
        by_site : bool, default False
            Add a table with a column for each site. Real sites need the term ``resultsBySite``.
        baseline : str, optional
            Use only the row of each person in which this variable is lowest. By default, each row
            counts.
        weights : str or StudyFit, optional
            A positive variable, or a logistic fit of the treatment, whose unstabilized inverse
            probabilities are used. This adds a table of the weighted groups of ``by``.
        thresholds : {"site", "pooled"}, optional
            Whether thresholds apply to each site's sums, or only to their totals. By default, they
            are pooled if the terms have ``pooledThresholds``.
        sites : str or sequence of str, optional
            By default, all. Leaving out a real site needs the term ``resultsBySite``.
        title : str, optional
            The name of the result, also in the report.

        Returns
        -------
        StudyResult
            With the tables ``table_1`` and ``statistics``, and any ``by_site`` and ``balance``.

        Raises
        ------
        RunError
            An argument does not fit the codebook or the terms, or a site refuses the job.

        References
        ----------
        Yang and Dalton, A unified approach to measuring the effect size between two groups using
        SAS, SAS Global Forum 2012 (standardized differences of categories).
        """
        return self.analyze(
            "statistics",
            variables=variables,
            by=by,
            by_site=by_site,
            baseline=baseline,
            weights=weights,
            thresholds=thresholds,
            sites=sites,
            title=title,
        )

    def glm(
        self,
        formula: str,
        family: str = "gaussian",
        *,
        subset: str | None = None,
        weights: str | StudyFit | None = None,
        standard_errors: Literal["model", "robust", "clustered"] | None = None,
        confidence: float = 0.95,
        ridge: float | None = None,
        heterogeneity: bool = False,
        thresholds: Literal["site", "pooled"] | None = None,
        sites: str | Sequence[str] = (),
        title: str | None = None,
    ) -> StudyFit:
        """Fit a generalized linear model by maximum likelihood, like R's ``glm`` on pooled rows.

        Parameters
        ----------
        formula : str
            Such as ``disease ~ age + sex`` (docs/reference/analyses.md). Rows with a missing value
            are left out. If the outcome has two categories, the second is the event.
        family : {"gaussian", "binomial", "poisson"}, default "gaussian"
            The distribution. Its link is the identity, the logit or the logarithm, respectively.
        subset : str, optional
            A condition that selects rows, such as ``age >= 65``.
        weights : str or StudyFit, optional
            A positive variable, or a logistic fit of the treatment, whose unstabilized inverse
            probabilities are used. Standard errors treat the weights as known.
        standard_errors : {"model", "robust", "clustered"}, optional
            From the information matrix, the HC0 sandwich, or a sandwich by person. The default is
            "clustered" with ``rowsPerPerson: many``, else "robust" with weights, else "model".
        confidence : float, default 0.95
            The level of the confidence intervals, between 0 and 1.
        ridge : float, optional
            An L2 penalty on the unstandardized coefficients. Such a fit has no standard errors.
        heterogeneity : bool, default False
            Compare the sites' own estimates. Real sites need the term ``resultsBySite``.
        thresholds : {"site", "pooled"}, optional
            Whether thresholds apply to each site's sums, or only to their totals. By default, they
            are pooled if the terms have ``pooledThresholds``.
        sites : str or sequence of str, optional
            By default, all. Leaving out a real site needs the term ``resultsBySite``.
        title : str, optional
            The name of the result, also in the report.

        Returns
        -------
        StudyFit
            Its ``params`` are on the scale of the link, per unit of the codebook.

        Raises
        ------
        RunError
            An argument does not fit the codebook or the terms, or a site refuses the job.
            Also if the model has no unique estimates, because of separation or collinearity.

        References
        ----------
        McCullagh and Nelder, Generalized Linear Models, second edition, 1989.
        """
        if family not in _MODELS:
            raise RunError(f"there is no family {family}; choose from {', '.join(_MODELS)}")
        run_dir, result = self._analyze(
            "regression",
            model=_MODELS[family],
            formula=formula,
            subset=subset,
            weights=weights,
            standard_errors=standard_errors,
            confidence=confidence,
            ridge=ridge,
            heterogeneity=heterogeneity,
            thresholds=thresholds,
            sites=sites,
            title=title,
        )
        return StudyFit(run_dir, result)

    def cox(
        self,
        formula: str,
        *,
        times: float | Sequence[float] | None = None,
        subset: str | None = None,
        weights: str | StudyFit | None = None,
        standard_errors: Literal["model", "robust", "clustered"] | None = None,
        confidence: float = 0.95,
        ridge: float | None = None,
        heterogeneity: bool = False,
        thresholds: Literal["site", "pooled"] | None = None,
        sites: str | Sequence[str] = (),
        title: str | None = None,
    ) -> StudyFit:
        """Fit a proportional hazards model, stratified by site, with Efron's method for ties.

        Parameters
        ----------
        formula : str
            Such as ``Surv(days, died) ~ age + arm``, or with ``Surv(start, stop, died)`` for late
            entry. ``strata(sex)`` adds strata. Rows with a missing value are left out.
        times : float or sequence of float, optional
            Up to 20 times at which to estimate absolute risk, in the unit of the time in ``Surv``.
            Real sites need them as the term ``riskTimes``. The model cannot have ``strata()``.
        subset : str, optional
            A condition that selects rows, such as ``age >= 65``.
        weights : str or StudyFit, optional
            A positive variable, or a logistic fit of the treatment, whose unstabilized inverse
            probabilities are used. Standard errors treat the weights as known.
        standard_errors : {"model", "robust", "clustered"}, optional
            From the information matrix, the HC0 sandwich, or a sandwich by person. The default is
            "clustered" with ``rowsPerPerson: many``, else "robust" with weights, else "model".
            Unweighted rows with a start are clustered only if they overlap or repeat events.
        confidence : float, default 0.95
            The level of the confidence intervals, between 0 and 1.
        ridge : float, optional
            An L2 penalty on the unstandardized coefficients. Such a fit has no standard errors.
        heterogeneity : bool, default False
            Compare the sites' own estimates. Real sites need the term ``resultsBySite``.
        thresholds : {"site", "pooled"}, optional
            Whether thresholds apply to each site's sums, or only to their totals. By default, they
            are pooled if the terms have ``pooledThresholds``.
        sites : str or sequence of str, optional
            By default, all. Leaving out a real site needs the term ``resultsBySite``.
        title : str, optional
            The name of the result, also in the report.

        Returns
        -------
        StudyFit
            Its ``params`` are log hazard ratios, per unit of the codebook.

        Raises
        ------
        RunError
            An argument does not fit the codebook or the terms, or a site refuses the job.
            Also if the model has no unique estimates, because of separation or collinearity.

        References
        ----------
        Cox, Regression Models and Life-Tables, JRSS B 34, 1972.

        Efron, The Efficiency of Cox's Likelihood Function for Censored Data, JASA 72, 1977.
        """
        run_dir, result = self._analyze(
            "regression",
            model="cox",
            times=times,
            formula=formula,
            subset=subset,
            weights=weights,
            standard_errors=standard_errors,
            confidence=confidence,
            ridge=ridge,
            heterogeneity=heterogeneity,
            thresholds=thresholds,
            sites=sites,
            title=title,
        )
        return StudyFit(run_dir, result)

    def kaplan_meier(
        self,
        formula: str,
        *,
        bin_width: float,
        max_time: float,
        subset: str | None = None,
        confidence: float = 0.95,
        thresholds: Literal["site", "pooled"] | None = None,
        sites: str | Sequence[str] = (),
        title: str | None = None,
    ) -> StudyResult:
        """Estimate survival curves with log-log intervals, and compare them by a log-rank test.

        A curve shows single events, so real sites have to allow the level ``detailed``.

        Parameters
        ----------
        formula : str
            Such as ``Surv(days, died) ~ arm``, or with ``~ 1`` for a single curve.
        bin_width : float
            Times are rounded up to multiples of this, in the unit of the time in ``Surv``.
        max_time : float
            Later times are censored here. It has the same unit, and spans at most 5,000 bins.
        subset : str, optional
            A condition that selects rows, such as ``age >= 65``.
        confidence : float, default 0.95
            The level of the confidence intervals, between 0 and 1.
        thresholds : {"site", "pooled"}, optional
            Whether thresholds apply to each site's sums, or only to their totals. By default, they
            are pooled if the terms have ``pooledThresholds``.
        sites : str or sequence of str, optional
            By default, all. Leaving out a real site needs the term ``resultsBySite``.
        title : str, optional
            The name of the result, also in the report.

        Returns
        -------
        StudyResult
            With a figure, and the tables ``groups``, ``survival`` and any ``log_rank_test``.

        Raises
        ------
        RunError
            An argument does not fit the codebook or the terms, or a site refuses the job.

        References
        ----------
        Kaplan and Meier, Nonparametric Estimation from Incomplete Observations, JASA 53, 1958.
        """
        return self.analyze(
            "curves",
            formula=formula,
            bin_width=bin_width,
            max_time=max_time,
            subset=subset,
            confidence=confidence,
            thresholds=thresholds,
            sites=sites,
            title=title,
        )

    def analyze(
        self,
        analysis: str,
        *,
        strategy: Mapping[str, Any] | None = None,
        thresholds: Literal["site", "pooled"] | None = None,
        sites: str | Sequence[str] = (),
        title: str | None = None,
        **parameters: Any,
    ) -> StudyResult:
        """Run any built-in analysis by its name.

        Parameters
        ----------
        analysis : str
            A value of ``spec.task.analysis``, such as "incidence" or "boosting".
        strategy : mapping, optional
            For boosting: ``trees``, ``learning_rate``, ``lambda``, ``gamma`` and
            ``min_child_weight``, as in XGBoost.
        thresholds : {"site", "pooled"}, optional
            Whether thresholds apply to each site's sums, or only to their totals. By default, they
            are pooled if the terms have ``pooledThresholds``.
        sites : str or sequence of str, optional
            By default, all. Leaving out a real site needs the term ``resultsBySite``.
        title : str, optional
            The name of the result, also in the report.
        **parameters
            Those of the analysis (docs/reference/analyses.md). Incidence has those of
            `kaplan_meier`. Boosting has ``target``, ``features``, ``objective``, ``max_depth``,
            ``max_bins`` and ``validation_fraction``.

        Returns
        -------
        StudyResult
            Its tables, figures and warnings.

        Raises
        ------
        RunError
            An argument does not fit the codebook or the terms, or a site refuses the job.
        """
        run_dir, result = self._analyze(
            analysis,
            strategy=strategy,
            thresholds=thresholds,
            sites=sites,
            title=title,
            **parameters,
        )
        return StudyResult(run_dir, result)

    @_as_run_error()
    def validate(
        self,
        fit: StudyResult,
        sites: str | Sequence[str] = (),
        outcome: str | None = None,
        *,
        calibration: bool | None = None,
    ) -> StudyResult:
        """Measure how well a model predicts, without fitting it again.

        Parameters
        ----------
        fit : StudyResult
            A result that has a model.
        sites : str or sequence of str, optional
            By default, the ``validationSites`` of the terms.
        outcome : str, optional
            For a regression: another left side of its formula.
        calibration : bool, optional
            For a logistic model, or a Cox model with ``times``: whether to plot observed against
            predicted risks. By default, yes if the terms allow it, or if the data is your own.

        Returns
        -------
        StudyResult
            With the metrics of each site (docs/guides/validation.md).

        Raises
        ------
        RunError
            An argument does not fit the codebook or the terms, or a site refuses the job.
        """
        job = load_stored_job(fit.run_dir)
        fitted = job.spec.task
        if fitted.analysis == "regression":
            parameters = self._validation_parameters(fit, calibration=calibration)
            return self.analyze("validation", sites=sites, outcome=outcome, **parameters)
        if outcome:
            raise RunError("only a regression can be validated on another outcome")
        if calibration is not None:
            raise RunError(
                "calibration is for regressions; other models follow the study's metrics"
            )
        model = fit.run_dir / MODEL
        task = {"analysis": fitted.analysis, "parameters": dict(fitted.parameters)}
        run_dir = self._run({"task": task}, sites, model)
        return StudyResult(run_dir, read_job(run_dir).validation())

    @_as_run_error()
    def cross_validate(self, fit: StudyFit, *, calibration: bool | None = None) -> StudyResult:
        """Fit a regression without each site in turn, and validate it there.

        Parameters
        ----------
        fit : StudyFit
            The regression. Each of its sites costs two jobs.
        calibration : bool, optional
            As for `validate`.

        Returns
        -------
        StudyResult
            With each site's measures, their mean by random effects, and a forest plot.

        Raises
        ------
        RunError
            The fit has only one site or the term ``site``, the terms do not let a site be left
            out, or a site refuses a job.
        """
        job = load_stored_job(fit.run_dir)
        sites = job.spec.task_parameters["sites"].split()
        if job.spec.task.analysis != "regression" or len(sites) < 2:
            raise RunError("cross_validate needs a regression of at least two sites")
        if create_analysis("regression", job.spec.task_parameters).uses_site:
            raise RunError("a site that is left out has no coefficient; remove the term site")

        # Find what would stop a later job, before any site is asked.
        codebook = {"codebook": job.spec.task_parameters["codebook"]}
        parameters = self._validation_parameters(fit, calibration=calibration)
        create_analysis("validation", parameters | codebook)
        terms = self._read().terms
        if terms is not None and not self._data:
            _check_folds(terms, len(sites) - 1)

        folds = []
        for site in sites:
            title = f"{job.spec.task.parameters.get('title', 'Regression')} without {site}"
            task = {
                "analysis": "regression",
                "parameters": job.spec.task.parameters | {"title": title},
            }
            run_dir = self._run({"task": task}, [name for name in sites if name != site])
            fold = StudyFit(run_dir, read_result(run_dir))
            validation = self.validate(fold, site, calibration=calibration)
            folds.append(read_result(validation.run_dir))
        pooled = pool_folds(folds)
        pooled.title += f": {job.spec.task.parameters['formula']}"
        self._pooled[fit.run_dir] = pooled
        return StudyResult(fit.run_dir, pooled)

    @_as_run_error()
    def report(self, file: str | Path = "study.html") -> Path:
        """Write one report on all that this object has been asked for.

        Parameters
        ----------
        file : str or Path, default "study.html"
            Where to write the page.

        Returns
        -------
        Path
            That file.
        """
        write_study_report(
            [*map(read_job, self._run_dirs.values())],
            Path(file),
            pooled=[*self._pooled.values()],
            unanswered=[*self._unanswered.values()],
        )
        return Path(file)

    def _validation_parameters(
        self, fit: StudyResult, *, calibration: bool | None
    ) -> dict[str, Any]:
        is_unrestricted = bool(self._data) and not self._rehearse
        may_plot = is_unrestricted or allows_calibration_plot(self._read())
        task = validation_task(load_stored_job(fit.run_dir), fit.run_dir, may_plot=may_plot)
        return {**task["parameters"], **_as_parameters({"calibration": calibration})}

    def _read(self) -> StudySpec:
        study = load_settings(self._file, StudySpec)
        if study.codebook is None:
            raise RunError(f"{self._file} needs a codebook; see docs/reference/codebook.md")
        if study.terms is None and not self._data:
            raise RunError(f"{self._file} needs terms; see docs/guides/federation.md")
        return study

    @_as_run_error()
    def _analyze(
        self,
        analysis: str,
        sites: str | Sequence[str] = (),
        strategy: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> tuple[Path, AnalysisResult]:
        if isinstance(options.get("weights"), StudyResult) and "propensity" not in options:
            options["propensity"] = options.pop("weights")
        spec = {"task": {"analysis": analysis, "parameters": _as_parameters(options)}}
        if strategy:
            spec["strategy"] = {"parameters": _as_parameters(strategy)}
        run_dir = self._run(spec, sites)
        return run_dir, read_result(run_dir)

    def _run(
        self, spec: dict[str, Any], sites: str | Sequence[str] = (), model: Path | None = None
    ) -> Path:
        """Complete a job, which only evaluates if it has a model. Return its run directory."""
        study = self._read()
        terms = study.terms
        validates = model is not None or spec["task"]["analysis"] == "validation"
        sites = self._choose_sites(study, sites, validates=validates)
        question = repr([spec, sites, model and hash_file(model)])
        task = spec["task"]

        # Find what does not fit the codebook, before any site is asked.
        assert study.codebook is not None
        site_names = {"sites": " ".join(sites)}
        codebook = {"codebook": study.codebook.model_dump_json()}
        create_analysis(task["analysis"], task["parameters"] | site_names | codebook)

        spec["workers"] = {"replicas": len(sites)}
        inputs = {}
        if model is None:
            spec["quorum"] = {"percent": 100}
        else:
            inputs[MODEL] = model
            task |= {"initialWeights": MODEL, "initialWeightsSha256": hash_file(model)}
            spec["workers"]["evaluators"] = len(sites)
        if self._data:
            inputs |= list_inputs(find_tables(self._data), sites)
            task["parameters"] |= site_names | {"table": "{index}"}
        elif terms is not None and not validates:
            spec["security"] = {"secureAggregation": _masking(terms)}
        if self._person:
            task["parameters"]["person"] = self._person
        if self._rehearse:
            task["parameters"]["rehearse"] = "true"

        store = self._file.parent / RUNS / ".calls"
        call = StudyCall(self._place, store, study, spec=spec, sites=sites, inputs=inputs)
        name = "validation" if model else task["analysis"]
        try:
            run_dir = call.complete(name)
        except JobError as error:
            # A report of only the analyses that worked would be selective.
            title = task["parameters"].get("title", name)
            asked = describe_question(task["parameters"])
            self._unanswered[question] = UnansweredCall(title, asked, _explain(error))
            raise
        self._unanswered.pop(question, None)
        self._run_dirs[question] = run_dir
        return run_dir

    def _choose_sites(
        self, study: StudySpec, sites: str | Sequence[str], *, validates: bool
    ) -> Sequence[str]:
        if isinstance(sites, str):  # R has no list of one
            return [sites]
        if not sites and study.terms is not None:
            sites = study.terms.validation_sites if validates else study.terms.sites
        elif not sites and self._data and not validates:
            sites = list(find_tables(self._data))
        if not sites:
            raise RunError("there is no site to ask; check sites, data and the study's terms")
        return sorted(sites)


def _check_folds(terms: StudyTerms, size: int) -> None:
    """Raise `RunError` with the terms that folds of this many sites lack."""
    needs = []
    if not terms.results_by_site:
        needs.append("resultsBySite: true, which lets a site be left out and validate")
    if terms.secure_aggregation and size < terms.minimum_cohort:
        needs.append(f"secureAggregation: false, since a fold has only {size} sites")
    if needs:
        raise RunError(f"cross_validate needs the terms {'; and '.join(needs)}")


def _masking(terms: StudyTerms) -> dict[str, Any]:
    if terms.secure_aggregation:
        return {"mode": "required", "minimumCohort": terms.minimum_cohort}
    return {"mode": "off"}


def _as_parameters(options: Mapping[str, Any]) -> dict[str, str]:
    return {to_camel(name): _as_text(value) for name, value in options.items() if value is not None}


def _as_text(value: object) -> str:
    """Return an argument as a task parameter."""
    if type(value).__name__ == "PyCapsule":  # what reticulate cannot convert
        raise RunError('pass an R formula or expression as text, such as "y ~ x" or deparse1(f)')
    if isinstance(value, StudyResult):
        return (value.run_dir / RESULTS / FIT_FILE).read_text()
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):  # R passes 3 as 3.0
        return str(value).removesuffix(".0")
    if isinstance(value, list | tuple):
        return ", ".join(map(_as_text, value))
    return str(value)
