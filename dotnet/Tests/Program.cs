using System;
using System.Linq;
using System.Reflection;

namespace Kvorum.Tests
{
    /// <summary>
    /// Runs the public methods of the classes that the arguments name, or the single ones given as Class.Method.
    /// A test framework would need packages.
    /// </summary>
    internal static class Program
    {
        private static int Main(string[] arguments)
        {
            if (arguments.SequenceEqual(new[] { Application.Argument }))
            {
                return Application.Run();
            }
            MethodInfo[] all = typeof(Program).Assembly.GetExportedTypes()
                .SelectMany(type => type.GetMethods(BindingFlags.Public | BindingFlags.Static))
                .ToArray();
            int failures = 0;
            foreach (string argument in arguments.DefaultIfEmpty(nameof(WithoutCluster)))
            {
                MethodInfo[] tests = all.Where(test => argument == test.DeclaringType.Name || argument == NameOf(test)).ToArray();
                Check.That(tests.Length > 0, "no test is named " + argument);
                failures += tests.Count(test => !Passes(test));
            }
            return failures == 0 ? 0 : 1;
        }

        private static string NameOf(MethodInfo test) => test.DeclaringType.Name + "." + test.Name;

        private static bool Passes(MethodInfo test)
        {
            try
            {
                test.Invoke(null, null);
                Console.WriteLine("ok " + NameOf(test));
                return true;
            }
            catch (TargetInvocationException error)
            {
                Console.WriteLine($"FAILED {NameOf(test)}: {error.InnerException}");
                return false;
            }
        }
    }
}
